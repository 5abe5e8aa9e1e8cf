-- Publish a unique or debounced job, unless another job holds its key. See _unique.lua.
-- ARGV: prefix, call (JSON; see UniqueCall in publish.py), message without its trailer
-- Returns: {the id of the job that stands for this call, that job's token if it runs and awaits its result, else ''}
-- Errors: LAYOUT if the data layout has an unknown version
-- Safe to repeat: a call whose message still holds the key adds nothing. As with any publish, a call that is repeated
--   after its job has freed the key publishes the job again.
local clock = require('clock')
local commands = require('commands')
local generations = require_lazily('generations')
local keys = require('keys')
local layout = require('layout')
local queues = require('queues')
local scans = require('scans')
local scheduled = require('scheduled')
local stats = require('stats')
local unique = require('unique')

local call = commands.call

local refusal = layout.refuse_unknown(redis.call('MGET', keys.layout)[1])
if refusal then
  return refusal
end

local request, message = cjson.decode(ARGV[2]), ARGV[3]
local key, queue, hash = request.key, request.queue, keys.unique(request.key)
-- By how much the clocks of Redis and of the producers may differ.
local CLOCK_TOLERANCE_MS = 60000
-- For how long a job in Kombu's list holds its key if nothing shows whether a stock consumer has taken the job.
local MAX_LISTED_MS = 3600000

local token, id, holder_queue, list, listed_at, expires_at, deadline, awaits_result =
  unpack(call('HMGET', hash, 'token', 'id', 'queue', 'list', 'listed_at', 'expires_at', 'deadline', 'awaits_result'))
local is_reserved = token and unique.is_reserved(key, holder_queue)

-- Return whether the holder has left Kombu's list: the list is empty, or its next message is much younger. If that
-- message does not show its age, the holder is presumed to have left after some time.
local function has_left_list()
  local next_message = commands.call_list('LINDEX', list, -1)
  local pattern = '"' .. constants.SENT_AT_PROPERTY .. '": ?([%d.]+)'
  local sent_at = next_message and tonumber(next_message:sub(-1000):match(pattern))
  if sent_at and 1000 * sent_at <= listed_at + CLOCK_TOLERANCE_MS then
    return false
  elseif next_message and not sent_at then
    return clock.now_ms > listed_at + MAX_LISTED_MS
  end
  for priority = 0, constants.LAST_PRIORITY do
    local kombu_list, scanned = scans.get_lists(holder_queue, 'kombu', priority)
    if kombu_list == list then
      return call('EXISTS', scanned) == 0 -- An operator's scan moves messages there.
    end
  end
  return true
end

-- Return whether a job holds the key that is not revoked, and is running or still going to run.
local function is_held()
  if not token or call('ZSCORE', keys.revoked, id) then
    return false
  elseif is_reserved then
    return token ~= request.finished_token
  end
  -- A call is not dropped for a job with less than half as much time left. Equal `expires` options still match.
  local needed_ms = request.mode == 'start' and ((request.expires_at or math.huge) - request.now_ms) / 2 or 0
  local expires_early = (tonumber(expires_at) or math.huge) - request.now_ms < math.max(0, needed_ms)
  return not (expires_early or list and has_left_list())
end

-- Return the message with its trailer. A debounced message has placeholders for its task id and its generation,
-- which is new for every call.
local function build_message(message_token, task_id)
  if request.id_placeholder then
    message = message:gsub('"' .. request.id_placeholder .. '"', function()
      return cjson.encode(task_id)
    end)
  end
  if request.mode == 'debounce' and request.kind ~= 'retry' then
    message = message:gsub('"generation' .. request.token .. '"', ('%.0f'):format(generations.advance(key)))
    generations.add_job(key, message_token, request.delay_ms)
  end
  local trailer = key .. ' ' .. message_token .. ' ' .. request.mode
  return message:sub(1, -2) .. ', "' .. constants.TRAILER_FIELD .. '": "' .. trailer .. '"}'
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
    return request.mode == 'end' and id == request.id
  end
  return not is_taken
end

if token == request.token then
  return { id, '' }
end
local is_taken = is_held()
if is_taken and request.kind == 'call' then
  call('HINCRBY', hash, 'calls', 1)
  if request.mode == 'debounce' then
    local due_at = math.min(request.now_ms + request.delay_ms, tonumber(deadline) or math.huge)
    call('HSET', hash, 'pending', build_message(token, id), 'due_at', due_at)
    call('PERSIST', hash)
    call('ZADD', keys.unique_keys(holder_queue), 'GT', clock.now_ms + clock.DAY_MS + math.ceil(request.delay_ms), key)
  end
  stats.record(queue, '0 merged::' .. request.task:sub(1, constants.MAX_TASK_NAME_BYTES))
  return { id, is_reserved and awaits_result and token or '' }
end

if request.mode == 'debounce' and request.kind == 'call' then
  take_key()
  local due_at = request.now_ms + request.delay_ms
  call('HSET', hash, 'due_at', due_at, 'deadline', request.max_wait_ms and request.now_ms + request.max_wait_ms or '')
  local first = build_message(request.token, request.id)
  local tenant = require('messages').read_headers(first, queues.get_options(queue) or {})
  scheduled.add({ queue = queue, priority = request.priority, subqueue = tenant, tag = request.token }, first, due_at)
  require('markers').set(queue, models.Marker.TIMER) -- An idle worker then plans the promotion.
  return { request.id, '' }
end
local destination = keys.kombu_list(queue, request.priority)
redis.call('LPUSH', destination, build_message(request.token, request.id))
if request.mode == 'debounce' and request.kind == 'retry' then
  generations.add_job(key, request.token, request.delay_ms or 0)
end
if should_take_key(is_taken) then
  take_key()
  call('HSET', hash, 'list', destination, 'listed_at', clock.now_ms)
end
return { request.id, '' }
