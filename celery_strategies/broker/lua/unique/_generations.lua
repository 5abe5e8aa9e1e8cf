-- The order of the jobs of a debounce key, so that an older job never starts after a newer one.
--
-- The key's hash exists only while one of its messages could still start. Fields:
--   latest               the generation of the newest job
--   started, started_id  the generation and the task id of the newest job that has started
--   job:<token>          one for each message that waits, runs, or is kept as failed
local call = require('commands').call
local clock = require('clock')
local keys = require('keys')

local generations = {}

-- Keep a key's hash for at least a day after `delay_ms`. The expiry only ends the hash of a message that has vanished.
local function extend(key, delay_ms)
  local hash = keys.generations(key)
  call('PEXPIRE', hash, math.max(call('PTTL', hash), clock.DAY_MS + math.ceil(delay_ms)))
end

-- Return the generation for a key's new job. It is based on the time, so it also increases after the hash is gone.
function generations.advance(key)
  local generation = math.max(clock.now_ms, (tonumber(call('HGET', keys.generations(key), 'latest')) or 0) + 1)
  call('HSET', keys.generations(key), 'latest', generation)
  return generation
end

-- Record that a message of a key exists, which may start after `delay_ms`.
function generations.add_job(key, token, delay_ms)
  call('HSET', keys.generations(key), 'job:' .. token, 1)
  extend(key, delay_ms)
end

-- Record that a message of a key is gone, and delete the hash if that was the last.
function generations.remove_job(key, token)
  local hash = keys.generations(key)
  call('HDEL', hash, 'job:' .. token)
  local job_count = call('HLEN', hash)
  for _, value in ipairs(call('HMGET', hash, 'latest', 'started', 'started_id')) do
    job_count = job_count - (value and 1 or 0)
  end
  if job_count == 0 then
    call('DEL', hash)
  end
end

-- Record that a job starts, and return nil. If a later job of its key has started, return that job's task id instead.
function generations.start(key, generation, task_id)
  local hash = keys.generations(key)
  local latest, started, started_id = unpack(call('HMGET', hash, 'latest', 'started', 'started_id'))
  if generation < (tonumber(started) or 0) then
    return started_id or ''
  end
  call(
    'HSET',
    hash,
    'started',
    generation,
    'started_id',
    task_id,
    'latest',
    math.max(generation, tonumber(latest) or 0)
  )
  extend(key, 0)
end

return generations
