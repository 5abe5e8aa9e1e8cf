-- Read records with their messages, until the byte budget is spent.
-- ARGV: prefix, 1 if the names are task ids and 0 if they are references, name, ...
-- Returns: {the number of names that were read, then for each record that exists: reference, record, message}
-- Safe to repeat: it changes nothing.
local budget = require('budget')
local call = require('commands').call
local jobs = require('jobs')
local keys = require('keys')

local reply = { 0 }
for i = 3, #ARGV do
  if not budget.has_remaining() then
    break
  end
  for _, job in ipairs(ARGV[2] == '1' and jobs.find(ARGV[i]) or { jobs.get(ARGV[i]) }) do
    local record, message = call('HGET', keys.records, job.ref), jobs.get_message(job)
    reply[#reply + 1], reply[#reply + 2], reply[#reply + 3] = job.ref, record, message
    budget.spend(record)
    budget.spend(message)
  end
  reply[1] = i - 2
end
return reply
