-- Return a batch of scanned jobs to the front of their list. See _scans.lua. A subqueue's due jobs beyond a maximum
-- follow them, because only the subqueue's last list can be scanned.
-- ARGV: prefix, queue, lease token, source ('kombu' or 'jobs'), priority, subqueue, maximum of due jobs (before a scan;
--   without it, the last call releases the lease)
-- Returns: 'done'; 'more' if the call must be repeated; 'busy' if another caller holds the lease
-- Safe to repeat: each call moves the next batch.
local budget = require('budget')
local commands = require('commands')
local ids = require('ids')
local keys = require('keys')
local limits = require('limits')
local lookups = require('lookups')
local scans = require('scans')
local subqueues = require('subqueues')

local call = commands.call

local queue, token, source, priority, subqueue, max_due = unpack(ARGV, 2, 7)
if not scans.acquire(queue, token) then
  return 'busy'
end
lookups.note_edit()
local list, scanned = scans.get_lists(queue, source, priority, subqueue)

-- Move up to `count` jobs from the back of another list to the front of `list`, and return how many were moved.
local function move_back(other, count)
  local moved = 0
  while moved < math.min(count, constants.SCAN_BATCH_SIZE) and budget.has_remaining() do
    budget.spend(call('LMOVE', other, list, 'LEFT', 'RIGHT'))
    moved = moved + 1
  end
  return moved
end

local length, scanned_length = commands.call_list('LLEN', list), call('LLEN', scanned)
if not length then
  return 'done' -- A foreign key has taken the name of Kombu's list.
end
local moved = scanned_length
if length == 0 and scanned_length > 0 then
  call('RENAME', scanned, list)
else
  moved = move_back(scanned, scanned_length)
end
if source == 'kombu' then
  subqueues.adjust_size(queue, -moved)
  if subqueues.get_length(queue, priority, ids.NO_TENANT) == 0 then
    subqueues.delete(queue, priority, ids.NO_TENANT)
  end
  limits.finish()
end
local due = keys.due(queue, priority, subqueue)
local surplus = tonumber(max_due) and call('LLEN', due) - max_due or 0
if moved < scanned_length or move_back(due, surplus) < surplus then
  return 'more'
elseif max_due == '' then
  call('DEL', keys.editor(queue))
end
return 'done'
