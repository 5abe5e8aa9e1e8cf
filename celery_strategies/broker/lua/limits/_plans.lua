-- Plans: the concurrency limits that tenants' messages carry in a header.
--
-- The hash `plans` has JSON for each tenant: `concurrency` or `percent` (neither if the plan was lifted), the `time`
-- (ms) at which the producer determined it, and when any message last had a plan, as `seen_at`. The field NO_TENANT has
-- an operator's default rule. The hash has no expiry, so that a `volatile-*` policy cannot lift a limit.
local limits = require_lazily('limits')
local messages = require('messages')
local queues = require('queues')

local plans = {}

local RETENTION_MS = 7 * clock.DAY_MS
-- Above this, a number cannot be formatted as an integer on every platform.
local MAX_CONCURRENCY = 2 ^ 31 - 1
-- How many tenants one sweep checks.
local SWEEP_SIZE = 20

-- Return the plan for a header's value, or nil unless that is a positive integer, a percentage or DEFAULT_PLAN.
local function parse(value)
  local number = tonumber(value or '')
  local percent = type(value) == 'string' and tonumber(value:match('^(%d%d?%d?%.?%d*)%%$') or '')
  if percent and percent > 0 and percent <= 100 then
    return { percent = percent }
  elseif number and number >= 1 and number % 1 == 0 then
    return { concurrency = math.min(number, MAX_CONCURRENCY) }
  end
  return value == constants.DEFAULT_PLAN and {} or nil
end

-- Return a plan, unless one from an earlier message is newer. A time in the future means that the clock was set back.
local function get_newer(plan, earlier)
  local replaces = not earlier or plan.time > 0 and (plan.time >= earlier.time or earlier.time > clock.now_ms)
  return replaces and plan or earlier
end

-- Return when a message's headers were determined (ms), or 0 if that was at an unknown time in the past. A stock
-- producer does not record the time, so its message counts from its classification.
local function get_time(envelope, is_due)
  if messages.has_old_headers(envelope) then
    return 0
  end
  local sent_at = tonumber(envelope.headers[constants.SENT_AT_HEADER])
  if not (sent_at and sent_at > 0) then
    return not is_due and clock.now_ms or 0
  end
  -- A producer whose clock is ahead must not block later changes. A due message loses a tie, as it was seen before.
  return math.min(math.floor(1000 * sent_at + 0.5), clock.now_ms) - (is_due and 1 or 0)
end

-- Return the plan in a decoded message. Return `earlier`, which may be nil, if that is newer or the message has none.
function plans.read(envelope, options, earlier, is_due)
  local plan = parse(envelope.headers[options.concurrency_header])
  if plan then
    plan.time = math.max(0, get_time(envelope, is_due))
  end
  return plan and get_newer(plan, earlier) or earlier
end

-- Store a result of read(), unless a newer plan is stored. A change unblocks the tenant for the current fetch.
function plans.record(tenant, plan, options)
  local stored = commands.decode(call('HGET', keys.plans, tenant), keys.plans)
  plan = get_newer(plan, stored)
  plan.seen_at = clock.now_ms
  call('HSET', keys.plans, tenant, cjson.encode(plan))
  if not queues.has_tenant_rules(options) then
    this_call.has_first_plan = true
    queues.announce_tenant_rules()
  end
  if not stored or plan.concurrency ~= stored.concurrency or plan.percent ~= stored.percent then
    limits.mark_changed(ids.overall_limit(tenant))
    limits.unblock_changed()
  end
end

-- Check a few random plans, and delete the old ones whose tenant neither runs a job nor waits for its limit.
function plans.sweep()
  local entries = call('HRANDFIELD', keys.plans, SWEEP_SIZE, 'WITHVALUES')
  for i = 1, #entries, 2 do
    local limit_id = ids.overall_limit(entries[i])
    local seen_at = (commands.decode(entries[i + 1], keys.plans) or {}).seen_at
    local is_old = seen_at and clock.now_ms - seen_at > RETENTION_MS
    if is_old and require('running').count(limit_id) + call('EXISTS', keys.blocked_queues(limit_id)) == 0 then
      call('HDEL', keys.plans, entries[i])
    end
  end
end

return plans
