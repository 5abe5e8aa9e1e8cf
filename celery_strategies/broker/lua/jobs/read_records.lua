-- Read records with their messages, until the byte budget is spent.
-- KEYS: Kombu's lists whose newest messages to read too, at the same moment, and then the key `nothing`
-- ARGV: prefix, 1 if the names are task ids and 0 if they are references, 1 to include large bodies, a filter for
--   references (optional JSON; see _filters.lua), name, ...
-- Returns: {the number of names that were read, then for each record that exists: reference, record, message,
--   then for each of those messages: the index of its list from 0, the number of messages before it, message}
-- Safe to repeat: it changes nothing.
local budget = require('budget')
local filters = require_lazily('filters')
local jobs = require('jobs')
local messages = require('messages')
local packing = require('packing')

local NEWEST = 20
local FIRST_NAME = 5
local filter = ARGV[4] ~= '' and cjson.decode(ARGV[4])

-- Count a message against the budget, and return it as the caller wants it.
local function prepare(message)
  budget.spend(message)
  return ARGV[3] == '1' and message or messages.omit_body(message)
end

local reply = { 0 }

-- Add the record with a reference to the reply, unless it is missing or ruled out.
local function add(ref)
  local value = call('HGET', keys.messages, ref) or ''
  local record = not (filter and filters.rules_out(filter, ref, value)) and call('HGET', keys.records, ref)
  if record and commands.decode(record, keys.records) then
    table.insert(reply, ref)
    table.insert(reply, record)
    table.insert(reply, prepare(packing.unpack(value, jobs.get_id({ ref = ref }))))
    budget.spend(record)
  else
    budget.spend(value)
  end
end

for i = FIRST_NAME, #ARGV do
  if not budget.has_remaining() then
    break
  elseif ARGV[2] == '1' then
    for _, job in ipairs(jobs.find(ARGV[i])) do
      add(job.ref)
    end
  else
    add(ARGV[i])
  end
  reply[1] = i - FIRST_NAME + 1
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
