-- Enqueue jobs from the outbox of another partition. See transfers.py.
-- ARGV: prefix, then for each job: token, queue, priority, message
-- Returns: nothing
-- Safe to repeat: the tokens of the latest jobs are remembered, and a job with a known token is skipped.
local call = require('commands').call
local clock = require('clock')
local keys = require('keys')
local limits = require('limits')
local queues = require('queues')
local subqueues = require('subqueues')

-- Far more than the batches that interrupted operations can have left in the outboxes.
local MAX_TOKENS = 10000

for i = 2, #ARGV, 4 do
  local token, queue, priority, message = unpack(ARGV, i, i + 3)
  if call('ZADD', keys.received, 'NX', clock.now_ms, token) == 1 then
    subqueues.push_to_kombu(queue, priority, message)
    queues.enable_subqueues(queue) -- Commands list the queues that have options.
  end
end
call('ZREMRANGEBYRANK', keys.received, 0, -MAX_TOKENS - 1)
limits.finish()
