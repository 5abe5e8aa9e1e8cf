-- End the reservation of a job that has stopped at a checkpoint, and make the job the first of its tenant. The tenant
-- keeps the charge for the turn, so that the job for which this one yields goes next.
-- ARGV: prefix, delivery tag, message with the checkpoint, stats entry (see stats.py)
-- Returns: 1, or 0 if the reservation had ended
-- Safe to repeat: the second call finds no reservation.
local ids = require('ids')
local limits = require('limits')
local reservations = require('reservations')
local settlement = require('settlement')
local stats = require('stats')
local unique = require('unique')

local reservation, message = reservations.find(ARGV[2]), ARGV[3]
if not reservation then
  return 0
end
local tenant = ids.parse_subqueue(reservation.subqueue)

-- Return the limit whose waiters the job must precede, or nil. A mere rate does not hold back a job that resumes.
local function find_limit()
  if reservation.ordered then
    -- Like a retry that is due, the job then blocks its sequence until it is fetched.
    return ids.retry_limit(reservation.queue, reservation.priority, tenant)
  end
  for _, limit_id in ipairs(reservation.limits or {}) do
    if ids.parse_limit(limit_id) == 'task' and limits.get_state(limit_id).saturated ~= nil then
      return limit_id
    end
  end
end

if reservations.get_message(reservation) then
  local limit_id = find_limit()
  local subqueue = limit_id and ids.throttled_subqueue(tenant, limit_id) or reservation.subqueue and tenant
  settlement.requeue_front(setmetatable({ subqueue = subqueue }, { __index = reservation }), message, true)
  unique.on_yielded(reservation)
end
stats.record(reservation.queue, ARGV[4])
settlement.release(reservation, true)
limits.finish()
return 1
