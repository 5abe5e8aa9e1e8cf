-- Do the periodic work for some queues: drop finished jobs that exceed the retention, and note since when each queue's
-- next job has been the same.
-- ARGV: prefix, then for each queue: name, priorities (digits)
-- Returns: for each queue that is done, in order, for how many milliseconds its next job has not changed. The first
--   queue whose finished jobs could not be trimmed completely, and those after it, are missing.
-- Safe to repeat: the call only records the current state.
local backlog = require('backlog')
local budget = require('budget')
local finished = require('finished')
local hooks = require('hooks')
local limits = require('limits')
local messages = require('messages')
local queues = require('queues')
local retention = require('retention')

-- How many queues of any worker a call checks for old finished jobs, since a queue may have no worker left.
local SAMPLED_QUEUES = 5
-- How many deleted queues a call checks.
local MAX_DELETED_QUEUES = 25
-- How many ended pauses a call removes.
local MAX_EXPIRED = 100

-- Record a queue's next job, and return for how many milliseconds it has been the next.
local function observe_next_job(queue, priorities)
  local state = keys.state(queue)
  local message = backlog.peek(queue, priorities)
  if not message then
    call('HDEL', state, 'next_job', 'next_job_since')
    return 0
  end
  budget.spend(message)
  local fingerprint = messages.get_fingerprint(message)
  local previous, since = unpack(call('HMGET', state, 'next_job', 'next_job_since'))
  if previous == fingerprint and (tonumber(since) or math.huge) <= clock.now_ms then
    return clock.now_ms - since
  end
  call('HSET', state, 'next_job', fingerprint, 'next_job_since', clock.now_ms)
  return 0
end

-- Pauses and revokes are in keys without an expiry, which a `volatile-*` policy cannot evict.
for _, limit_id in ipairs(call('ZRANGEBYSCORE', keys.overrides, '-inf', clock.now_ms, 'LIMIT', 0, MAX_EXPIRED)) do
  require('limit_rules').resume(limit_id)
  call('ZREM', keys.overrides, limit_id)
end
limits.unblock_changed()
call('ZREMRANGEBYSCORE', keys.paused_tasks, '-inf', clock.now_ms)
call('ZREMRANGEBYSCORE', keys.tenant_overrides, '-inf', clock.now_ms)
call('ZREMRANGEBYSCORE', keys.revoked, '-inf', clock.now_seconds - constants.REVOKE_TTL)
local stalled_ms = {}
local has_swept = false
for i = 2, #ARGV, 2 do
  local queue = ARGV[i]
  for _, kind in ipairs(retention.KINDS) do
    retention.record(queue, kind, 0)
  end
  if not budget.has_remaining() or not finished.trim(queue) then
    break
  end
  call('PEXPIRE', keys.run_times(queue), clock.DAY_MS)
  local options = queues.get_options(queue)
  if options and options.has_tenant_rules and not has_swept then
    has_swept = true
    require('plans').sweep()
    if queues.note_tenant_rules(options) then
      queues.announce_tenant_rules() -- The last rule has expired, so fetches need not check any more.
    end
  end
  if options and not next(options) then
    queues.drop_options_if_unused(queue) -- A fetch does so too, but may skip an empty queue.
  end
  hooks.maintain(queue)
  table.insert(stalled_ms, observe_next_job(queue, ARGV[i + 1]))
end
for _, kind in ipairs({ 'history', 'evictable' }) do
  for _, queue in ipairs(retention.sample_queues(kind, SAMPLED_QUEUES)) do
    finished.trim(queue)
  end
end
require('deleted_queues').sweep(MAX_DELETED_QUEUES)
return stalled_ms
