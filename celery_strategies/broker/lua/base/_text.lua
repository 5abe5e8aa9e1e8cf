-- Shorten UTF-8 text. Python cannot decode a value that ends inside a character.
local text = {}

-- Return the whole characters that fit into `max_bytes`. encode_prefix() in utils.py is the Python side.
function text.cut(value, max_bytes)
  if #value <= max_bytes then
    return value
  end
  -- A character has up to three continuation bytes.
  local length = max_bytes
  while length > max_bytes - 3 and value:find('^[\128-\191]', length + 1) do
    length = length - 1
  end
  return value:sub(1, length)
end

return text
