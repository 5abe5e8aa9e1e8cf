-- Claim a failed job that has not taken Celery's failure path. The claim expires unless confirm_failure.lua follows,
-- and lasts twice as long with each attempt.
-- ARGV: prefix, the worker's time (Unix ms), duration of the first claim (ms), queue, ...
-- Returns: {reference, record, message, the Redis time (Unix ms)}, or nil if no failed job can be claimed
-- Safe to repeat: a claim whose reply is lost expires.
local failed_jobs = require('failed_jobs')
local jobs = require('jobs')

local now, claim_ms = tonumber(ARGV[2]), tonumber(ARGV[3])
local MAX_ATTEMPTS, BATCH_SIZE = 10, 100

for i = 4, #ARGV do
  local key = keys.unreported(ARGV[i])
  for _, ref in ipairs(call('ZRANGEBYSCORE', key, '-inf', now, 'LIMIT', 0, BATCH_SIZE)) do
    call('ZREM', key, ref)
    local job = failed_jobs.get(ref)
    if job then
      local attempts = (job.failure.attempts or 0) + 1
      job.failure.attempts = attempts
      local reply = { ref, jobs.save(job), jobs.get_message(job), clock.now_ms }
      if attempts < MAX_ATTEMPTS then
        call('ZADD', key, now + claim_ms * 2 ^ (attempts - 1), ref)
      end
      -- Not only after a success: while the result backend is down, every job fails.
      failed_jobs.keep(job, attempts >= MAX_ATTEMPTS)
      return reply
    end
  end
end
