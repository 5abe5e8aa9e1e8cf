-- Count how the jobs of each queue end, until the next report takes the counts to the ledger (see usage/storage.py).
-- Only scripts see all outcomes, since a job also fails when its worker dies.
--
-- One hash has a field `<kind>:<run time bucket>:<task>` for each count, and `runtime::<task>` for the total run time
-- in microseconds. Another has the failures by tenant.
local call = require('commands').call
local clock = require('clock')
local keys = require('keys')

local stats = { TTL_MS = 7 * clock.DAY_MS }

-- Count a failure for the tenant of a subqueue. The names in the hash are bounded.
local function count_for_tenant(queue, subqueue)
  local key = keys.usage_failures(queue)
  local field = require('ids').parse_subqueue(subqueue):sub(1, constants.MAX_TENANT_NAME_BYTES)
  if call('HLEN', key) >= constants.MAX_USAGE_NAMES and call('HEXISTS', key, field) == 0 then
    field = constants.OTHER_TENANTS_FIELD
  end
  call('HINCRBY', key, field, 1)
  call('PEXPIRE', key, call('PTTL', keys.stats(queue))) -- The time of the counts is in that hash.
end

-- Count a stats entry, and a failure also for the tenant of `subqueue`. An empty string is ignored.
function stats.record(queue, stats_entry, subqueue)
  local runtime_us, field, task = stats_entry:match('^(%d+) (%a+:%d*:(.*))$')
  if field then
    local key = keys.stats(queue)
    if call('HINCRBY', key, field, '1') == 1 and call('HSETNX', key, constants.COUNTED_AT_FIELD, clock.now_ms) == 1 then
      call('PEXPIRE', key, stats.TTL_MS)
    end
    call('HINCRBY', key, 'runtime::' .. task, runtime_us)
    if field:find('^failed') then
      count_for_tenant(queue, subqueue)
    end
  end
end

-- Delete a queue's counts.
function stats.delete(queue)
  call('DEL', keys.stats(queue), keys.usage_failures(queue))
end

-- Delete a queue's counts, and return both hashes as JSON, or an empty string if there are none.
function stats.take(queue)
  local outcomes, failures = call('HGETALL', keys.stats(queue)), call('HGETALL', keys.usage_failures(queue))
  if #outcomes == 0 then
    return ''
  end
  stats.delete(queue)
  return cjson.encode({ outcomes, failures })
end

return stats
