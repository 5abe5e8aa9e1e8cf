-- Schedule a run of messages with distant ETAs in one call. A slot takes two calls and a millisecond for each, so a job
-- behind 70,000 reminders would wait for more than a minute.
--
-- This is only a shortcut for wait_for_eta() in execution/admission.py. A message that is unusual in any way ends the
-- run, and is left to a slot.
local budget = require('budget')
local commands = require('commands')
local ids = require('ids')
local keys = require('keys')
local lookups = require('lookups')
local messages = require('messages')
local scheduled = require('scheduled')
local subqueues = require('subqueues')

local etas = {}

local BATCH_SIZE = 100
-- An ETA as Celery writes it, such as 2026-12-28T09:30:00.250000+01:00.
local ISO_PATTERN = '^(%d%d%d%d)%-(%d%d)%-(%d%d)T(%d%d):(%d%d):(%d%d%.?%d*)([+-])(%d%d):(%d%d)$'

-- Return the Unix time in milliseconds of a header, or nil if it does not match ISO_PATTERN.
local function parse_time(value)
  local year, month, day, hour, minute, second, sign, zone_hours, zone_minutes = tostring(value):match(ISO_PATTERN)
  if not year or not tonumber(second) then
    return nil
  end
  -- In years that begin in March, the leap day is the last day, and each five months have 153 days.
  year, month = year - (tonumber(month) < 3 and 1 or 0), (month + 9) % 12
  local leap_days = math.floor(year / 4) - math.floor(year / 100) + math.floor(year / 400)
  local days = 365 * year + leap_days + math.floor((153 * month + 2) / 5) + day - 719469
  local zone = (sign == '-' and -1 or 1) * (60 * zone_hours + zone_minutes)
  -- These steps round as Python's do, so that equal ETAs get equal scores, whoever has scheduled them.
  local microseconds = 6e7 * (60 * (24 * days + hour) + minute - zone) + math.floor(1e6 * second + 0.5)
  return microseconds / 1e6 * 1000
end

-- Return the ETA of a message if all that a slot would do now is to schedule it, else nil.
local function get_eta(message, now_ms)
  if message:byte(-2) == constants.TRAILER_BYTE then
    return nil
  end
  local headers = messages.get_headers(message)
  local eta_ms, expires = parse_time(headers.eta), headers.expires or cjson.null
  if not eta_ms or eta_ms <= now_ms or expires ~= cjson.null and (parse_time(expires) or 0) <= now_ms then
    return nil
  end
  local is_ordered_retry = type(headers[constants.SEQUENCE_HEADER]) == 'string'
  if is_ordered_retry or type(headers.id) ~= 'string' or commands.call('ZSCORE', keys.revoked, headers.id) then
    return nil
  end
  return eta_ms
end

-- Schedule the messages that are next in the list from which a reserved one has come, as long as their ETA is after
-- `now_ms`. The last message of the list stays, so that no subqueue has to leave the index.
function etas.schedule_following(reservation, now_ms)
  local queue, priority, subqueue = reservation.queue, reservation.priority, reservation.subqueue
  if select(2, ids.parse_subqueue(subqueue)) then
    return -- Throttled jobs have passed their ETA.
  end
  local list = subqueue and subqueues.get_front_list(queue, priority, subqueue) or keys.kombu_list(queue, priority)
  for number = 1, math.min(BATCH_SIZE, (commands.call_list('LLEN', list) or 0) - 1) do
    local message = budget.has_remaining() and redis.call('LINDEX', list, -1)
    local eta_ms = message and get_eta(message, now_ms)
    if not eta_ms then
      return
    end
    budget.spend(message)
    -- The number keeps equal ETAs in their order.
    scheduled.add(
      { queue = queue, priority = priority, subqueue = subqueue, tag = ('%s+%03d'):format(reservation.tag, number) },
      message,
      eta_ms
    )
    lookups.note_move(message)
    redis.call('LTRIM', list, 0, -2)
    subqueues.adjust_size(queue, subqueue and -1 or 0)
  end
end

return etas
