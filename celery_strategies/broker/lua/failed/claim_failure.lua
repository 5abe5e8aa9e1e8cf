-- Claim a dead letter that has not taken Celery's failure path. The claim expires unless confirm_failure.lua follows,
-- and lasts twice as long with each attempt.
-- ARGV: prefix, the worker's time (Unix ms), duration of the first claim (ms), queue, ...
-- Returns: {queue, entry id, message, reason, cause, attempt, started, ms since the job's fetch}, or nil
--   if no dead letter can be claimed
-- Safe to repeat: a claim whose reply is lost expires.
local call = require('commands').call
local clock = require('clock')
local dead_letters = require('dead_letters')
local keys = require('keys')

local now, claim_ms = tonumber(ARGV[2]), tonumber(ARGV[3])
local MAX_ATTEMPTS, BATCH_SIZE = 10, 100

for i = 4, #ARGV do
  local queue = ARGV[i]
  for _, entry_id in ipairs(call('ZRANGEBYSCORE', keys.unreported(queue), '-inf', now, 'LIMIT', 0, BATCH_SIZE)) do
    call('ZREM', keys.unreported(queue), entry_id)
    local letter = dead_letters.get(queue, entry_id) -- An operator may have retried or deleted it.
    if letter then
      local attempt = call('INCR', keys.report_attempts(queue, entry_id))
      local delay_ms = claim_ms * 2 ^ (attempt - 1)
      call('PEXPIRE', keys.report_attempts(queue, entry_id), clock.DAY_MS + delay_ms)
      if attempt < MAX_ATTEMPTS then
        call('ZADD', keys.unreported(queue), now + delay_ms, entry_id)
        -- Not only after a success: while the result backend is down, every job adds a letter.
        dead_letters.protect(queue, entry_id, letter)
      else
        call('DEL', keys.report_attempts(queue, entry_id))
        dead_letters.on_reported(queue, entry_id, letter)
      end
      local age_ms = clock.now_ms - letter.fetched_at
      return { queue, entry_id, letter.message, letter.reason, letter.cause, attempt, letter.started, age_ms }
    end
  end
end
