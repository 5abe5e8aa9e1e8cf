-- Publish a unique or debounced job, unless another job holds its key. See _unique.lua.
-- ARGV: prefix, call (JSON; see UniqueCall in publisher.py), message
-- Returns: {the id of the new or the duplicated job, that job's token if it runs and awaits its result, else ''}
--   If the data layout has an unknown version, the job is published as an ordinary one, and a third item says why.
-- Safe to repeat: a call whose message still holds the key adds nothing. As with any publish, a call that is repeated
--   after its job has freed the key publishes the job again.
local generations = require_lazily('generations')
local jobs = require('jobs')
local layout = require('layout')
local messages = require('messages')
local revokes = require('revokes')
local stats = require('stats')
local unique = require('unique')

local request = cjson.decode(ARGV[2])
local message = ARGV[3]
local key = request.key
local queue = request.queue
local hash = keys.unique(request.key)

local refusal = layout.refuse_unknown(redis.call('MGET', keys.layout)[1])
if refusal then
  if request.fallback_eta then
    -- Without its wait, a debounced job would run before that of an earlier call, whose arguments would then win.
    -- Celery's header is the first key of this name. Decoding and encoding the message could change its other values.
    message = message:gsub('"eta": ?null', '"eta": "' .. request.fallback_eta .. '"', 1)
  end
  -- Kombu's list is the same in every layout, and a duplicate is better than a call that fails.
  redis.call('LPUSH', keys.kombu_list(queue, request.priority), message)
  return { request.id, '', refusal.err }
end

-- By how much the clocks of Redis and of the producers may differ.
local CLOCK_TOLERANCE_MS = 60000
-- For how long a job in Kombu's list holds its key if nothing shows whether a stock consumer has taken the job.
local MAX_LISTED_MS = 3600000

local FIELDS = { 'token', 'id', 'queue', 'ref', 'list', 'listed_at', 'expires_at', 'deadline', 'awaits_result' }
local claim = commands.read_fields(hash, FIELDS)
local is_reserved = claim.token and unique.is_reserved(key, claim.queue)
local holder = claim.ref and jobs.get(claim.ref)

-- Return whether the holder has left Kombu's list: the list is empty, or its next message is much younger. If that
-- message does not show its age, the holder is presumed to have left after some time.
local function has_left_list()
  local next_message = commands.call_list('LINDEX', claim.list, -1)
  local sent_at = next_message and tonumber(messages.decode(next_message).properties[constants.SENT_AT_PROPERTY])
  if sent_at then
    return 1000 * sent_at > claim.listed_at + CLOCK_TOLERANCE_MS
  end
  return not next_message or clock.now_ms > claim.listed_at + MAX_LISTED_MS
end

-- Return whether the holder is revoked, or its record was deleted from outside.
local function is_void()
  if claim.ref then
    return not holder or holder.cancelled
  end
  return revokes.is_pending(claim.queue, claim.id, ((claim.listed_at or 0) - CLOCK_TOLERANCE_MS) / 1000)
end

-- Return whether a job holds the key that is not revoked, and is running or still going to run.
local function is_held()
  if not claim.token or is_void() then
    return false
  elseif is_reserved then
    return claim.token ~= request.finished_token
  end
  -- A call is not dropped for a job with less than half as much time left. Equal `expires` options still match.
  local needed_ms = request.mode == 'start' and ((request.expires_at or math.huge) - request.now_ms) / 2 or 0
  local expires_early = (tonumber(claim.expires_at) or math.huge) - request.now_ms < math.max(0, needed_ms)
  return not (expires_early or claim.list and has_left_list())
end

-- Return the token of the running job that has published this retry, or nil.
local function find_retried_token()
  for _, job in ipairs(jobs.find(request.id)) do
    if job.state == models.RecordState.RUNNING then
      return (select(2, unique.parse(job.unique)))
    end
  end
end

-- Make the debounced job that holds the key stand for this call, and wait again.
local function merge_call()
  local due_at = math.min(request.now_ms + request.delay_ms, tonumber(claim.deadline) or math.huge)
  call('HSET', hash, 'due_at', due_at)
  generations.add_job(key, claim.token, request.delay_ms)
  if is_reserved then
    call('HSET', hash, 'pending', message)
    return
  end
  unique.merge(holder, message)
  if holder.state == models.RecordState.SCHEDULED then
    jobs.unfile(holder)
    unique.reschedule(holder)
  end
end

-- Make this call's message the holder of the key.
local function take_key()
  unique.delete(key)
  call('HSET', hash, 'token', request.token, 'id', request.id, 'expires_at', request.expires_at or '')
  unique.set_queued(key, queue, request.delay_ms)
end

-- Return whether a message that goes to Kombu's list becomes the holder of the key.
local function should_take_key(is_taken)
  if request.mode == 'debounce' then
    return false -- Only a call takes a debounce key, and its message is scheduled.
  elseif request.kind == 'retry' then
    -- A job that holds its key until it ends passes the key on to its own retry.
    return request.mode == 'end' and claim.id == request.id
  end
  return not is_taken
end

if claim.token == request.token then
  return { claim.id, '' }
end
local is_taken = is_held()
if is_taken and request.kind == 'call' then
  call('HINCRBY', hash, 'calls', 1)
  if request.mode == 'debounce' then
    merge_call()
  end
  stats.count(queue, 'merged', request.task)
  return { claim.id, is_reserved and claim.awaits_result and claim.token or '' }
end

if request.mode == 'debounce' then
  generations.add_job(key, request.token, request.delay_ms, request.kind == 'retry' and find_retried_token())
end
if request.mode == 'debounce' and request.kind == 'call' then
  take_key()
  local due_at = request.now_ms + request.delay_ms
  call('HSET', hash, 'due_at', due_at, 'deadline', request.max_wait_ms and request.now_ms + request.max_wait_ms or '')
  unique.schedule_call(queue, request.priority, message, key .. ' ' .. request.token .. ' debounce', request.id)
  require('queues').set_marker(queue, models.Marker.TIMER) -- An idle worker then plans the promotion.
  return { request.id, '' }
end
local destination = keys.kombu_list(queue, request.priority)
redis.call('LPUSH', destination, message)
if should_take_key(is_taken) then
  take_key()
  call('HSET', hash, 'list', destination, 'listed_at', clock.now_ms)
end
return { request.id, '' }
