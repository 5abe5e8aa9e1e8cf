-- Track for how long a job has been fetched only by workers that do not know its task.
-- ARGV: prefix, queue, task id, task name (as a JSON string), grace period (ms)
-- Returns: the milliseconds waited so far, or nil if the grace period is over and no worker of the queue knows the task
-- Safe to repeat: at worst the grace period starts again.
local call = require('commands').call
local clock = require('clock')
local keys = require('keys')

local queue, task_id, quoted_name, grace_ms = ARGV[2], ARGV[3], ARGV[4], tonumber(ARGV[5])
-- How many of the queue's workers are asked, and how long a job's record outlives its last fetch.
local MAX_SAMPLED_WORKERS, RECORD_TTL_MS = 200, 3600000

-- Return whether any of up to MAX_SAMPLED_WORKERS random consumers of the queue has the task.
local function is_known_to_any_worker()
  for _, worker_id in ipairs(call('ZRANDMEMBER', keys.consumers(queue), MAX_SAMPLED_WORKERS) or {}) do
    if (call('HGET', keys.worker(worker_id), 'tasks') or ''):find(quoted_name, 1, true) then
      return true
    end
  end
  return false
end

local key = keys.unknown_since(task_id)
local since = math.min(tonumber(call('GET', key)) or clock.now_ms, clock.now_ms)
if clock.now_ms - since >= grace_ms then
  if not is_known_to_any_worker() then
    call('DEL', key)
    return nil
  end
  since = clock.now_ms
end
call('SET', key, since, 'PX', RECORD_TTL_MS)
return clock.now_ms - since
