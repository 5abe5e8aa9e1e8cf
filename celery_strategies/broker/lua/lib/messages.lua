-- Read and mark Kombu messages. Messages are moved as raw bytes and never re-encoded.
local ids = require('ids')

local messages = {}

local MIN_WEIGHT, MAX_WEIGHT = 1e-6, 1e6

-- Return a message's tenant, its weight (nil if absent), and whether it is a Celery retry. `options` name the headers.
-- A malformed message has NO_TENANT; the slot that fetches it reports the error.
function messages.read_headers(message, options)
  local without_body = message:gsub('^{"body": "[^"\\]*"', '{"body": ""')
  local ok, envelope = pcall(cjson.decode, without_body)
  local headers = ok and type(envelope) == 'table' and type(envelope.headers) == 'table' and envelope.headers or {}
  local tenant, weight = headers[options.tenant_header], tonumber(headers[options.weight_header])
  if type(tenant) == 'number' then
    tenant = string.format('%.0f', tenant)
  elseif type(tenant) ~= 'string' or tenant:find('[%z\n]') then
    tenant = ids.NO_TENANT
  end
  weight = weight and weight > 0 and math.min(MAX_WEIGHT, math.max(MIN_WEIGHT, weight)) or nil
  return tenant, weight, (tonumber(headers.retries) or 0) > 0
end

-- Return the message with Kombu's `redelivered` flag set, and otherwise unchanged.
function messages.mark_redelivered(message)
  if message:find('"redelivered": true', 1, true) then
    return message
  end
  return (message:gsub('"delivery_info": {"', '"delivery_info": {"redelivered": true, "', 1))
end

return messages
