-- Move the front of a list, up to and including a message, to the list of its scanned jobs. See _scans.lua.
-- ARGV: prefix, queue, lease token, source ('kombu' or 'jobs'), priority, subqueue, message
-- Returns: 'done'; 'more' if the call must be repeated; 'busy' if another caller holds the lease; 'has tenants' if
--   Kombu's list must be classified instead
-- Safe to repeat: nothing moves unless the message is still near the front.
local budget = require('budget')
local commands = require('commands')
local ids = require('ids')
local limits = require('limits')
local lookups = require('lookups')
local queues = require('queues')
local scans = require('scans')
local subqueues = require('subqueues')

local call = commands.call

local queue, token, source, priority, subqueue, last_message = unpack(ARGV, 2, 7)
if not scans.acquire(queue, token) then
  return 'busy'
elseif source == 'kombu' and (queues.get_options(queue) or {}).tenant_header then
  return 'has tenants'
end
lookups.note_edit()
local list, scanned = scans.get_lists(queue, source, priority, subqueue)
if not commands.call_list('LPOS', list, last_message, 'RANK', -1, 'MAXLEN', constants.SCAN_BATCH_SIZE) then
  return 'done'
end
call('LLEN', scanned) -- Displaces a key of another type.
local moved, message = 0, nil
while message ~= last_message and budget.has_remaining() do
  message = call('LMOVE', list, scanned, 'RIGHT', 'LEFT')
  budget.spend(message)
  moved = moved + 1
end
if source == 'kombu' then
  subqueues.adjust_size(queue, moved)
  queues.enable_subqueues(queue)
  subqueues.register(queue, priority, ids.NO_TENANT)
  limits.finish()
end
return message == last_message and 'done' or 'more'
