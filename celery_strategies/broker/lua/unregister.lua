-- Requeue a batch of a stopped or dead worker's jobs. With the last batch, remove the worker.
-- ARGV: prefix, worker id, then optionally (see Store.unregister): last heartbeat (ms), max deliveries, progress (JSON)
-- Returns: {jobs requeued, dead letters}, or nil if the worker is unknown or has sent another heartbeat
-- Safe to repeat: call it until it returns nil.
local dead_letters = require('dead_letters')
local keys = require('keys')
local limits = require('limits')
local messages = require('messages')
local reservations = require('reservations')
local settlement = require('settlement')
local workers = require('workers')

local worker_id, expected_heartbeat, max_deliveries = ARGV[2], tonumber(ARGV[3]), tonumber(ARGV[4])
local known_progress = ARGV[5] ~= '' and cjson.decode(ARGV[5])
local BATCH_SIZE = 25

local last_heartbeat = tonumber(redis.call('ZSCORE', keys.workers, worker_id))
if not last_heartbeat or expected_heartbeat and last_heartbeat ~= expected_heartbeat then
  return nil
end
-- A worker that is killed during its shutdown counts against no job: a long job may outlast many deploys.
local crashed = max_deliveries and not (workers.get_info(worker_id) or {}).stopping

-- Each job goes to the front, so requeuing the newest first preserves their order.
local held, fetched_at = reservations.list(worker_id), {}
for _, reservation in ipairs(held) do
  fetched_at[reservation] = select(3, reservations.parse_tag(reservation.tag))
end
table.sort(held, function(a, b)
  return fetched_at[a] > fetched_at[b]
end)

local requeued, failed = 0, 0
for i = 1, math.min(#held, BATCH_SIZE) do
  local reservation = held[i]
  local progress = known_progress and (known_progress[reservation.tag] or 'not_started') or 'started'
  local started = progress ~= 'not_started'
  local is_acked = progress == 'finished' or started and reservation.acked
  local message = not is_acked and reservations.get_message(reservation)
  settlement.release(reservation, started)
  if message then
    message = started and messages.mark_redelivered(message) or message
    local failure = started and crashed and dead_letters.record_crash(message, max_deliveries)
    if failure then
      dead_letters.add(reservation, message, failure)
      failed = failed + 1
    else
      settlement.requeue_front(reservation, message)
      requeued = requeued + 1
    end
  end
end
if #held <= BATCH_SIZE then
  workers.set_queues(worker_id, {})
  redis.call('DEL', keys.worker(worker_id))
  redis.call('ZREM', keys.workers, worker_id)
end
limits.finish()
return { requeued, failed }
