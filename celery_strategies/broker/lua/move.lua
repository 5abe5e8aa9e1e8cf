-- End a reservation by putting its message somewhere else.
-- ARGV: prefix, worker, slot, tag, where, detail
--   'done'     nowhere: it is acknowledged
--   'back'     where it was, as the next one: it did not run
--   'last'     behind all others: it was rejected, to be delivered again
--   'lost'     behind all others, since the process that ran it died; detail = after how many deaths it is a dead letter
--   'retried'  nowhere: it comes again as a new message
--   'delayed'  until it is due; detail = in how many milliseconds, since the clocks of machines differ
--   'dead'     to the dead letters; detail = the reason
-- Where order counts, 'last' and 'lost' put it back in front, and the later jobs of its group wait for its retry.
-- Returns 1, {queue, reason} if it is a dead letter now, or 0 if the slot does not hold it (any more).
-- Safe to repeat: the second call finds no reservation.
-- include: common
-- include: tenants
-- include: limits
-- include: rules
-- include: new
-- include: reservations
local worker, slot, tag, where, detail = ARGV[2], ARGV[3], ARGV[4], ARGV[5], ARGV[6]
local reservation = reservation_of(worker, slot)
if not reservation or reservation.tag ~= tag then
  return 0
end
local queue, priority, raw = reservation.queue, reservation.priority, message_of(reservation)
local options, unused = reservation.place and options_of(queue) or {}, where == 'back' or where == 'delayed'
local group = options.ordered and limit_in(queue, read_place(reservation.place))

-- Have the later jobs of its group wait for so many ms, for a retry.
local function wait_for_retry(ms)
  pause_until(group, math.max(now + ms, tonumber(call('HGET', limit_key(group), 'paused') or 0)))
end

if raw and (where == 'lost' or where == 'last') then
  raw = mark_redelivered(raw)
  if where == 'lost' and is_deadly(raw, tonumber(detail)) then
    where, detail = 'dead', detail .. ' processes died while they ran it'
  elseif group or reservation.term then
    where = 'back'
  end
elseif where == 'retried' then
  raw = nil
  if group then
    wait_for_retry(COMES_BACK)
  end
elseif raw and where == 'delayed' and group and select(3, tenant_in(raw, options)) then
  where = 'back'
  wait_for_retry(detail)
end
-- First the new place, then the old one goes.
if raw and where == 'delayed' then
  -- The tag makes it unique: two equal messages would be one member.
  call('ZADD', key_of(queue, 'delayed'), now + detail, tag .. ' ' .. priority .. ' ' .. raw)
elseif raw and (where == 'last' or where == 'lost') then
  call('LPUSH', list_of(queue, priority), raw)
elseif raw and where == 'dead' then
  bury(queue, priority, raw, detail)
end
release(worker, slot, reservation, unused)
if raw and where == 'back' then
  put_back(reservation, raw)
end
finish()
return raw and where == 'dead' and {queue, detail} or 1
