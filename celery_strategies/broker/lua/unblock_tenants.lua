-- Re-evaluate the limits of a batch of blocked tenants, after a change to a rule that applies to many.
-- ARGV: prefix, queue, priority, ZSCAN cursor ('0' to begin)
-- Returns: the next cursor, which is '0' after the last batch
-- Safe to repeat: a tenant is unblocked only if its limit has capacity.
local call = require('commands').call
local fair_share = require('fair_share')
local ids = require('ids')
local keys = require('keys')
local limits = require('limits')

local queue, priority = ARGV[2], ARGV[3]
local cursor, entries = unpack(call('ZSCAN', keys.subqueues(queue, priority), ARGV[4], 'COUNT', 50))
for i = 1, #entries, 2 do
  local tenant = ids.parse_subqueue(entries[i])
  if entries[i + 1] == fair_share.BLOCKED then
    limits.mark_changed(ids.tenant_limit(queue, tenant))
  end
end
limits.finish()
return cursor
