-- Enqueue jobs from the outbox of another partition. See transfers.py.
-- ARGV: prefix, then for each job: token, queue, priority, message
-- Returns: nothing
-- Safe to repeat: tokens are remembered for a week, and a job with a known token is skipped.
local call = require('commands').call
local clock = require('clock')
local keys = require('keys')
local limits = require('limits')
local queues = require('queues')
local subqueues = require('subqueues')

-- How long a job that an interrupted move has left in an outbox is still recognized.
local TOKEN_TTL_MS = 7 * 24 * 3600 * 1000
-- More than a call adds, so that the expired tokens dwindle.
local MAX_TRIMMED = 200

for i = 2, #ARGV, 4 do
  local token, queue, priority, message = unpack(ARGV, i, i + 3)
  if call('ZADD', keys.received, 'NX', clock.now_ms, token) == 1 then
    subqueues.push_to_kombu(queue, priority, message)
    queues.enable_subqueues(queue) -- Commands list the queues that have options.
  end
end
local expired = call('ZCOUNT', keys.received, '-inf', clock.now_ms - TOKEN_TTL_MS)
if expired > 0 then
  call('ZREMRANGEBYRANK', keys.received, 0, math.min(expired, MAX_TRIMMED) - 1)
end
call('PEXPIRE', keys.received, TOKEN_TTL_MS)
limits.finish()
