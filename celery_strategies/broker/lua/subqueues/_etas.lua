-- Schedule a run of messages with distant ETAs in one call. A slot takes two calls and a millisecond for each, so a job
-- behind 70,000 reminders would wait for more than a minute.
--
-- This is only a shortcut for wait_for_eta() in worker/execution/admission.py. A message that is unusual in any way
-- ends the run, and is left to a slot.
local budget = require('budget')
local hooks = require('hooks')
local jobs = require('jobs')
local messages = require('messages')
local scheduled = require('scheduled')
local subqueues = require('subqueues')

local etas = {}

local BATCH_SIZE = 100

-- Return the ETA in an envelope if all that a slot would do now is to schedule the job, else nil.
local function get_eta(envelope, now_ms)
  local headers = envelope.headers
  local eta_ms = messages.parse_time(headers.eta)
  local expires = headers.expires or cjson.null
  if not eta_ms or eta_ms <= now_ms or expires ~= cjson.null and (messages.parse_time(expires) or 0) <= now_ms then
    return nil
  end
  local is_special = type(headers[constants.SEQUENCE_HEADER]) == 'string' or hooks.has_claim(envelope)
  if is_special or type(headers.id) ~= 'string' then
    return nil
  elseif envelope[constants.REVOKED_FIELD] or call('ZSCORE', keys.revoked, headers.id) then
    return nil
  end
  return eta_ms
end

-- Return the next message in the place from which a reserved job has come, and its record if it has one. Returns nil
-- for the last job of a subqueue, so that no subqueue has to leave the index.
local function peek(reservation)
  local queue = reservation.queue
  local priority = reservation.priority
  local subqueue = reservation.subqueue
  if not subqueue then
    return commands.call_list('LINDEX', keys.kombu_list(queue, priority), -1)
  end
  local key = keys.jobs(queue, priority, subqueue)
  local found = call('ZRANGEBYSCORE', key, constants.DUE_BELOW, '+inf', 'WITHSCORES', 'LIMIT', '0', '2')
  local ref, score, following = unpack(found)
  local job = following and jobs.get(ref)
  if not job or jobs.has_changes(job) then
    return nil
  end
  job.arrival = job.arrival or score
  return jobs.get_message(job), job
end

-- Schedule the jobs that follow a reserved one, as long as their ETA is after `now_ms`.
function etas.schedule_following(reservation, now_ms)
  if select(2, ids.parse_subqueue(reservation.subqueue)) then
    return -- Throttled jobs have passed their ETA.
  end
  for _ = 1, BATCH_SIZE do
    local message, job = peek(reservation)
    local envelope = message and budget.has_remaining() and messages.decode(message)
    local eta_ms = envelope and get_eta(envelope, now_ms)
    if not eta_ms then
      return
    end
    budget.spend(message)
    if job then
      subqueues.remove(job)
    else
      job = jobs.create(reservation.queue, reservation.priority, message, envelope)
      job.tenant_unread = true
      redis.call('LTRIM', keys.kombu_list(job.queue, job.priority), 0, -2)
    end
    scheduled.add(job, eta_ms)
  end
end

return etas
