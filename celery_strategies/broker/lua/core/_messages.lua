-- Read and mark Kombu messages. Messages are moved as raw bytes and never re-encoded. Only plain searches run over a
-- whole message, because Lua's patterns take milliseconds for a large body.
local ids = require('ids')

local messages = {}

-- Matches the characters that a tenant's name cannot contain.
local INVALID_IN_TENANT = '[%z' .. constants.ID_SEPARATOR .. ']'

-- Matches what Kombu writes from the end of the body to the headers, and captures the position of those.
local BEFORE_HEADERS = '^", "content%-encoding": "[^"\\]*", "content%-type": "[^"\\]*", "headers": (){'

-- Return the position of the quote that ends a message's body, if the body comes first and has no escaped quotes, as
-- Kombu writes it. Otherwise return nil.
local function find_end_of_body(message)
  local _, opening = message:find('^{"body": ?"')
  local closing = opening and message:find('"', opening + 1, true)
  return closing and message:sub(closing - 1, closing - 1) ~= '\\' and closing or nil
end

-- Return JSON with each unpaired UTF-16 surrogate replaced. Python writes those for half an emoji; cjson refuses them.
local function replace_lone_surrogates(json)
  json = json:gsub('\\\\', '\\u005c'):gsub('\\u([dD][89abAB]%x%x)\\u([dD][c-fC-F]%x%x)', '\\U%1\\U%2')
  return (json:gsub('\\u[dD][89a-fA-F]%x%x', '\\ufffd'):gsub('\\U', '\\u'))
end

-- Return a message without its body. If it is malformed, the result has only empty `headers`, and the slot that fetches
-- the message reports the error.
local function decode(message)
  local closing = find_end_of_body(message)
  local json = closing and '{"body":"' .. message:sub(closing) or message
  local ok, envelope = pcall(cjson.decode, json)
  if not ok and tostring(envelope):find('unicode', 1, true) then
    ok, envelope = pcall(cjson.decode, replace_lone_surrogates(json))
  end
  return ok and type(envelope) == 'table' and type(envelope.headers) == 'table' and envelope or { headers = {} }
end

-- Like decode(), but leave out the properties, which take a third of the time. The result then has the message at
-- index 1, where no field of a JSON object can be. If the text that is cut out is valid JSON, it is the whole headers.
local function decode_headers(message)
  local closing = find_end_of_body(message)
  local first = closing and message:match(BEFORE_HEADERS, closing)
  local last = first and message:find('}, "properties": {', first, true)
  if last then
    local ok, headers = pcall(cjson.decode, message:sub(first, last))
    if ok then
      return { message, headers = headers }
    end
  end
  return decode(message)
end

-- Return whether the headers of a decoded message were determined for an earlier attempt or job. A newer message of the
-- tenant may have changed its weight or limit since.
function messages.has_old_headers(envelope)
  this_call.needs_properties = true -- Probably for the next messages too, which are then decoded only once.
  envelope = envelope[1] and decode(envelope[1]) or envelope
  local headers = envelope.headers
  local properties = type(envelope.properties) == 'table' and envelope.properties or {}
  local is_redelivered = type(properties.delivery_info) == 'table' and properties.delivery_info.redelivered == true
  local is_retry = (tonumber(headers.retries) or 0) > 0 or properties[constants.OPERATOR_RETRIES_PROPERTY]
  return is_redelivered or is_retry or headers[constants.INHERITED_HEADER]
end

-- Return a message's tenant, its weight (nil if absent), and for the retry of an ordered job, that job's sequence id.
-- `options` name the headers. The tenant is always a string: NO_TENANT if the header is absent or invalid. The weight
-- is a number, clamped to MIN_WEIGHT and MAX_WEIGHT, or nil if it is not positive. The fourth result is the decoded
-- message, which may lack its properties.
function messages.read_headers(message, options)
  local envelope = this_call.needs_properties and decode(message) or decode_headers(message)
  local headers = envelope.headers
  local tenant, weight = headers[options.tenant_header], tonumber(headers[options.weight_header])
  if type(tenant) == 'number' then
    tenant = string.format('%.0f', tenant)
  elseif type(tenant) ~= 'string' or tenant:find(INVALID_IN_TENANT) then
    tenant = ids.NO_TENANT
  end
  weight = weight and weight > 0 and math.min(constants.MAX_WEIGHT, math.max(constants.MIN_WEIGHT, weight)) or nil
  local retried_in = (tonumber(headers.retries) or 0) > 0 and headers[constants.SEQUENCE_HEADER]
  return tenant, weight, retried_in, envelope
end

-- Return a message's headers, which are empty if it is malformed.
function messages.get_headers(message)
  return decode_headers(message).headers
end

-- Return the id in a message's properties, or nil. Task protocol 1 has none in the headers.
function messages.read_correlation_id(message)
  local properties = decode(message).properties
  return type(properties) == 'table' and properties.correlation_id or nil
end

-- Return a message's task id as Python's str() would, or nil. A caller may have passed a number or a UUID as the id.
function messages.read_id(message)
  local envelope = decode(message)
  local id = envelope.headers.id or type(envelope.properties) == 'table' and envelope.properties.correlation_id
  local hex = type(id) == 'table' and type(id.__value__) == 'table' and id.__value__.hex
  if type(hex) == 'string' then
    return table.concat({ hex:match('^(........)(....)(....)(....)(.*)$') }, '-')
  end
  return type(id) == 'number' and string.format('%.0f', id) or type(id) == 'string' and id or nil
end

-- Return the task name in a message's headers, or an empty string.
function messages.read_task(message)
  local task = decode_headers(message).headers.task
  return type(task) == 'string' and task:sub(1, constants.MAX_TASK_NAME_BYTES) or ''
end

-- Return the position after the last occurrence of `text` in a message, or nil.
local function find_after_last(message, text)
  local position
  while true do
    local _, last = message:find(text, position or 1, true)
    if not last then
      return position
    end
    position = last + 1
  end
end

-- Split a message after the opening brace of its `delivery_info`, and drop the time that mark_redelivered() has put
-- there. The second result is nil for a message without `delivery_info`.
local function split_at_delivery_info(message)
  local position = find_after_last(message, '"delivery_info":')
  local start = position and message:match('^%s*{()', position)
  if not start then
    return message
  end
  local after_time = message:match('^"' .. constants.REDELIVERED_AT_FIELD .. '":%s*%d+,%s*()', start)
  return message:sub(1, start - 1), message:sub(after_time or start)
end

-- Return the message with Kombu's `redelivered` flag set, and with the time from which it waits again. It is otherwise
-- unchanged. A message without `delivery_info` is returned as it is.
function messages.mark_redelivered(message)
  local front, rest = split_at_delivery_info(message)
  if not rest then
    return message
  end
  local flag = rest:match('^[^}]*"redelivered":%s*(%a+)')
  if not flag then
    rest = '"redelivered": true' .. (rest:find('^%s*}') and '' or ', ') .. rest
  elseif flag ~= 'true' then
    rest = rest:gsub('"redelivered":%s*%a+', '"redelivered": true', 1)
  end
  return front .. '"' .. constants.REDELIVERED_AT_FIELD .. '": ' .. require('clock').now_ms .. ', ' .. rest
end

-- Return a hash of a redelivered message that is the same for each of its redeliveries. It leaves out the checkpoint,
-- or a job that crashes after saving the time would never be found to be poison.
function messages.get_digest(message)
  local opening = '"' .. constants.CHECKPOINT_PROPERTY .. '": {'
  local start = find_after_last(message, opening)
  local _, last = message:find('}, ', start or #message, true)
  if start and last then
    message = message:sub(1, start - #opening - 1) .. message:sub(last + 1)
  end
  local front, rest = split_at_delivery_info(message)
  return redis.sha1hex(front .. (rest or ''))
end

return messages
