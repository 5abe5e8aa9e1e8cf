-- The concurrency limits that tenants' messages carry in a header, such as that of a customer's plan.
--
-- A queue's hash `header_limits` has '<time> <concurrency>' for each tenant that has classified or running jobs. The
-- concurrency is that of the tenant's newest message: '5', '75%', or empty if the message has none. The time (ms) is
-- when the producer determined it, so that an older message cannot undo a change of the plan.
--
-- Nothing here runs for a queue until its first such header sets `has_header_limits` in its options.
local call = require('commands').call
local clock = require('clock')
local ids = require('ids')
local keys = require('keys')

local header_limits = {}

local ENTRY_PATTERN = '^(%d+) (.*)$'
-- Above this, a number cannot be formatted as an integer on every platform.
local MAX_CONCURRENCY = 2 ^ 31 - 1
-- How many tenants one sweep checks.
local SWEEP_SIZE = 20

-- Return a header's value as it is stored, or an empty string unless it is a positive integer or a percentage.
local function normalize(value)
  local percent = type(value) == 'string' and tonumber(value:match('^(%d%d?%d?%.?%d*)%%$') or '')
  if percent then
    return percent > 0 and percent <= 100 and percent .. '%' or ''
  end
  local number = tonumber(value or '')
  return number and number >= 1 and number % 1 == 0 and string.format('%d', math.min(number, MAX_CONCURRENCY)) or ''
end

-- Return when a message's headers were determined (ms), or 0 if that was at an unknown time in the past. A stock
-- producer does not record the time, so its message counts from its classification.
local function get_time(envelope, is_due)
  if require('messages').has_old_headers(envelope) then
    return 0
  end
  local sent_at = tonumber(envelope.headers[constants.SENT_AT_HEADER])
  if not (sent_at and sent_at > 0) then
    return is_due and 0 or clock.now_ms
  end
  -- A producer whose clock is ahead must not block later changes. A due message loses a tie, as it was seen before.
  return math.min(math.floor(1000 * sent_at + 0.5), clock.now_ms) - (is_due and 1 or 0)
end

-- Return what a tenant's decoded message says about its limit, as {concurrency, time}, for record(). Returns nil if the
-- queue has never had such a header. The first one sets `has_header_limits`, in Redis and in `options`.
function header_limits.read(queue, options, envelope, is_due)
  local concurrency = normalize(envelope.headers[options.concurrency_header])
  if concurrency ~= '' and not options.has_header_limits then
    options.has_header_limits = true
    require('queues').save_options(queue, options)
  end
  if options.has_header_limits then
    return { concurrency = concurrency, time = math.max(0, get_time(envelope, is_due)) }
  end
end

-- Return whether a result of read() replaces one from an earlier message, which may be nil.
function header_limits.supersedes(limit, earlier)
  return not earlier or limit.time > 0 and limit.time >= earlier.time
end

-- Store a result of read(), unless a newer one is stored. If the tenant's concurrency changes, marks its limit as
-- changed and unblocks its waiters, so that they compete in the current fetch. The message must be in a subqueue.
function header_limits.record(queue, tenant, limit)
  local key = keys.header_limits(queue)
  local time, previous = (call('HGET', key, tenant) or ''):match(ENTRY_PATTERN)
  local stored = time and { time = tonumber(time) }
  if stored and stored.time > clock.now_ms then
    stored.time = 0 -- The clock was set back. The stored limit must not block later changes.
  end
  if not header_limits.supersedes(limit, stored) then
    return
  end
  call('HSET', key, tenant, string.format('%.0f %s', limit.time, limit.concurrency))
  if limit.concurrency ~= (previous or '') then
    local limits = require('limits')
    limits.mark_changed(ids.tenant_limit(queue, tenant))
    limits.unblock_changed()
  end
end

-- Return a tenant's limit as a concurrency and a percentage, of which at least one is nil.
function header_limits.get(queue, tenant)
  local _, value = (call('HGET', keys.header_limits(queue), tenant) or ''):match(ENTRY_PATTERN)
  return tonumber(value or ''), tonumber((value or ''):match('^(.*)%%$') or '')
end

-- Delete a tenant's limit unless the tenant has a running job, or a subqueue in any priority.
function header_limits.forget_if_idle(queue, tenant)
  if require('running').count(ids.tenant_limit(queue, tenant)) > 0 then
    return
  end
  for priority = 0, constants.LAST_PRIORITY do
    if call('ZSCORE', keys.subqueues(queue, priority), tenant) then
      return
    end
  end
  if not require('subqueues').has_throttled(queue, constants.PRIORITY_DIGITS, tenant) then
    call('HDEL', keys.header_limits(queue), tenant)
  end
end

-- Run forget_if_idle() for a few random tenants. The end of a job normally does that, but not if the job was fetched
-- before the queue's first header, or if its reservation was deleted from outside.
function header_limits.sweep(queue)
  for _, tenant in ipairs(call('HRANDFIELD', keys.header_limits(queue), SWEEP_SIZE)) do
    header_limits.forget_if_idle(queue, tenant)
  end
end

return header_limits
