-- Delete a queue's new and scheduled messages, and a batch of its subqueues. Running jobs and dead letters stay.
-- ARGV: prefix, queue, priorities of Kombu's lists (digits), batch size (subqueues)
-- Returns: the number of messages deleted
-- Safe to repeat: call it until it returns 0.
local backlog = require('backlog')
local limits = require('limits')

local deleted = backlog.delete_batch(ARGV[2], ARGV[3], tonumber(ARGV[4]))
limits.finish()
return deleted
