-- Count how the jobs of each queue end. stats.py describes the fields, and computes rates from the baselines.
local call = require('commands').call
local clock = require('clock')
local keys = require('keys')

local stats = {}

local TOTALS_TTL_MS = 7 * clock.DAY_MS

-- Count a stats entry (see stats.py), and a failure also for the tenant of `subqueue`. An empty string is ignored.
function stats.record(queue, stats_entry, subqueue)
  local runtime_us, field, task = stats_entry:match('^(%d+) (%a+:%d*:(.*))$')
  if field then
    local key = keys.stats(queue)
    if call('HINCRBY', key, field, '1') == 1 then
      call('PEXPIRE', key, TOTALS_TTL_MS)
    end
    call('HINCRBY', key, 'runtime::' .. task, runtime_us)
    if field:find('^failed') then
      require('usage').record_failure(queue, subqueue)
    end
  end
end

-- Count a failure whose run time is unknown.
function stats.record_failure(queue, task, subqueue)
  stats.record(queue, '0 failed::' .. task, subqueue)
end

-- Copy a queue's counters, unless that was done in the current interval.
function stats.baseline(queue)
  local totals = keys.stats(queue)
  local copy = keys.baseline(queue, math.floor(clock.now_ms / constants.BASELINE_INTERVAL_MS))
  if call('EXISTS', copy) == 0 then
    if call('HLEN', totals) > 0 then
      call('PEXPIRE', totals, TOTALS_TTL_MS)
      call('COPY', totals, copy)
    end
    call('HSET', copy, 'at', clock.now_ms)
    call('PEXPIRE', copy, constants.WINDOW_MS + constants.BASELINE_INTERVAL_MS)
  end
end

-- Delete a broadcast queue's counters and their baselines.
function stats.delete(queue)
  local latest = math.floor(clock.now_ms / constants.BASELINE_INTERVAL_MS)
  call('DEL', keys.stats(queue), keys.usage_failures(queue))
  for number = latest - constants.WINDOW_MS / constants.BASELINE_INTERVAL_MS - 1, latest do
    call('DEL', keys.baseline(queue, number))
  end
end

return stats
