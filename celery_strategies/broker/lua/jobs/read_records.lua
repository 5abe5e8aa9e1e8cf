-- Read records with their messages, until the byte budget is spent.
-- KEYS: Kombu's lists whose newest messages to read too, at the same moment, and then the key `nothing`
-- ARGV: prefix, 1 if the names are task ids and 0 if they are references, 1 to include large bodies, name, ...
-- Returns: {the number of names that were read, then for each record that exists: reference, record, message,
--   then for each of those messages: the index of its list from 0, the number of messages before it, message}
-- Safe to repeat: it changes nothing.
local budget = require('budget')
local jobs = require('jobs')
local messages = require('messages')

local NEWEST = 20

-- Count a message against the budget, and return it as the caller wants it.
local function prepare(message)
  budget.spend(message)
  return ARGV[3] == '1' and message or messages.omit_body(message)
end

local reply = { 0 }
for i = 4, #ARGV do
  if not budget.has_remaining() then
    break
  end
  for _, job in ipairs(ARGV[2] == '1' and jobs.find(ARGV[i]) or { jobs.get(ARGV[i]) }) do
    local record = call('HGET', keys.records, job.ref)
    local message = prepare(jobs.get_message(job))
    table.insert(reply, job.ref)
    table.insert(reply, record)
    table.insert(reply, message)
    budget.spend(record)
  end
  reply[1] = i - 3
end
for i = 1, #KEYS - 1 do
  local length = commands.call_list('LLEN', KEYS[i]) or 0
  for n = 1, math.min(NEWEST, length) do
    if budget.has_remaining() then
      local message = prepare(call('LINDEX', KEYS[i], n - 1))
      table.insert(reply, i - 1)
      table.insert(reply, length - n)
      table.insert(reply, message)
    end
  end
end
return reply
