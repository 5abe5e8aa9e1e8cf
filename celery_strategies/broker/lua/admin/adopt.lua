-- Give records to the first messages of one of Kombu's lists, so that an operator can remove jobs from their middle.
-- ARGV: prefix, queue, priority, batch size
-- Returns: {the number of messages moved, 1 if Redis is full}
-- Safe to repeat: each call moves the next batch.
local classifier = require('classifier')
local memory = require('memory')
local queues = require('queues')

local queue = ARGV[2]
queues.enable_subqueues(queue)
local moved = classifier.classify(queue, ARGV[3], queues.get_options(queue) or {}, tonumber(ARGV[4]))
return { moved, memory.is_full() and 1 or 0 }
