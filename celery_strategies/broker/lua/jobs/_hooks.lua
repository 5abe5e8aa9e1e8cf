-- Tell the feature that has a claim on a job what happens to that job. This is the only module that requires one of a
-- later layer.
--
-- An event is a function of the feature's module. Its first argument is the job's record, or its reservation:
--   on_reserved(job, reservation)    a fetch is about to store the reservation
--   on_requeuing(reservation)        the job is about to return to the front, which may delete its record
--   on_released(reservation)         the reservation ends. The job waits again, unless it has ended.
--   on_detached(reservation)         the job must hold up no other, although it may still run, or wait again
--   on_ended(reservation, is_kept)   the job will not wait again. If it `is_kept`, an operator may retry it.
--   on_yielded(reservation)          the job has stopped halfway, and waits to go on
--   on_restarting(job)               the job has started, and waits to start over
--   on_returning(job)                its message is about to be written for Kombu's list
--   on_listed(job, list, front)      that message is in the list, and the record is about to be deleted
--   on_cancelled(job)                the job is cancelled, although it may still run
--   on_deleted(job)                  the job can never start again
local hooks = {}

-- Call an event. Most jobs have no claim, and so load no other module.
function hooks.notify(event, subject, ...)
  if subject.unique then
    require('unique')[event](subject, ...)
  end
end

-- Return whether a reserved job is known not to have started.
function hooks.is_before_start(reservation)
  return reservation.unique and require('unique').is_before_start(reservation)
end

-- Return whether a decoded message has a claim.
function hooks.has_claim(envelope)
  return envelope[constants.UNIQUE_FIELD] ~= nil
end

-- Give a new record the claim of its decoded message.
function hooks.on_recorded(job, envelope)
  if hooks.has_claim(envelope) then
    require('unique').on_recorded(job, envelope[constants.UNIQUE_FIELD])
  end
end

-- Note that a decoded message, which stays in Kombu's list, will never run.
function hooks.on_message_revoked(envelope)
  local claim = envelope[constants.UNIQUE_FIELD]
  hooks.notify('on_cancelled', { unique = type(claim) == 'string' and claim })
end

-- Do the features' periodic work for a queue.
function hooks.maintain(queue)
  require('unique').release_expired(queue)
end

return hooks
