-- The part of usage that Redis computes itself: failures by tenant. Only scripts see all of them, since a job also
-- fails when its worker dies. See usage/storage.py for the rest.
--
-- An element of a queue's list of reports is either '<time in ms> <a worker's report>', or 'failures <JSON>' with the
-- fields and values that the hash of failures had.
local call = require('commands').call
local clock = require('clock')
local ids = require('ids')
local keys = require('keys')

local usage = { TTL_MS = 7 * clock.DAY_MS }

-- Count a failure for the tenant of a subqueue. The hash is emptied with each report, and its names are bounded.
function usage.record_failure(queue, subqueue)
  local key, field = keys.usage_failures(queue), ids.parse_subqueue(subqueue):sub(1, constants.MAX_TENANT_NAME_BYTES)
  local size = call('HLEN', key)
  if size == 0 then
    call('HSET', key, constants.FAILED_AT_FIELD, clock.now_ms)
    call('PEXPIRE', key, usage.TTL_MS)
  elseif size > constants.MAX_USAGE_NAMES and call('HEXISTS', key, field) == 0 then
    field = constants.OTHER_TENANTS_FIELD
  end
  call('HINCRBY', key, field, 1)
end

-- Empty a queue's hash of failures. Returns its contents as an element for the list of reports, or nil if it had none.
function usage.take_failures(queue)
  local fields = call('HGETALL', keys.usage_failures(queue))
  if #fields > 0 then
    call('DEL', keys.usage_failures(queue))
    return 'failures ' .. cjson.encode(fields)
  end
end

return usage
