-- Claim a failed job that has not taken Celery's failure path. The claim expires unless confirm_failure.lua follows,
-- and lasts twice as long with each attempt.
-- ARGV: prefix, the worker's time (Unix ms), duration of the first claim (ms), queue, ...
-- Returns: {queue, entry id, message, reason, cause, attempt, started, ms since the job's fetch}, or nil
--   if no failed job can be claimed
-- Safe to repeat: a claim whose reply is lost expires.
local call = require('commands').call
local clock = require('clock')
local failed_jobs = require('failed_jobs')
local keys = require('keys')

local now, claim_ms = tonumber(ARGV[2]), tonumber(ARGV[3])
local MAX_ATTEMPTS, BATCH_SIZE = 10, 100

for i = 4, #ARGV do
  local queue = ARGV[i]
  for _, entry_id in ipairs(call('ZRANGEBYSCORE', keys.unreported(queue), '-inf', now, 'LIMIT', 0, BATCH_SIZE)) do
    call('ZREM', keys.unreported(queue), entry_id)
    local record = failed_jobs.get(queue, entry_id) -- An operator may have retried or deleted it.
    if record then
      local attempt = call('INCR', keys.report_attempts(queue, entry_id))
      local delay_ms = claim_ms * 2 ^ (attempt - 1)
      call('PEXPIRE', keys.report_attempts(queue, entry_id), clock.DAY_MS + delay_ms)
      if attempt < MAX_ATTEMPTS then
        call('ZADD', keys.unreported(queue), now + delay_ms, entry_id)
        -- Not only after a success: while the result backend is down, every job adds a record.
        failed_jobs.protect(queue, entry_id, record)
      else
        call('DEL', keys.report_attempts(queue, entry_id))
        failed_jobs.on_reported(queue, entry_id, record)
      end
      local age_ms = clock.now_ms - record.fetched_at
      return { queue, entry_id, record.message, record.reason, record.cause, attempt, record.started, age_ms }
    end
  end
end
