-- The order of the jobs of a debounce key, so that an older job never starts after a newer one.
--
-- The key's hash exists only while one of its messages could still start. Fields:
--   latest               the generation of the newest job
--   started, started_id  the generation and the task id of the newest job that has started
--   job:<token>          the generation of each message that waits, runs, or is kept as failed
local generations = {}

-- Keep a key's hash for at least a day after `delay_ms`. The expiry only ends the hash of a message that has vanished.
local function extend(key, delay_ms)
  local hash = keys.generations(key)
  call('PEXPIRE', hash, math.max(call('PTTL', hash), clock.DAY_MS + math.ceil(delay_ms)))
end

-- Record a message of a key, which may start after `delay_ms`. It becomes the newest, unless it is the retry of the
-- message with the token `retried`.
function generations.add_job(key, token, delay_ms, retried)
  local hash = keys.generations(key)
  local generation = retried and call('HGET', hash, 'job:' .. retried) or call('HINCRBY', hash, 'latest', 1)
  call('HSET', hash, 'job:' .. token, generation)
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

-- Record that a message starts, and return nil. If a later job of its key has started, return that job's task id
-- instead. A message whose generation is no longer known may start.
function generations.start(key, token, task_id)
  local hash = keys.generations(key)
  local generation, started, started_id = unpack(call('HMGET', hash, 'job:' .. token, 'started', 'started_id'))
  if not tonumber(generation) then
    return nil
  elseif tonumber(generation) < (tonumber(started) or 0) then
    return started_id or ''
  end
  call('HSET', hash, 'started', generation, 'started_id', task_id)
  extend(key, 0)
end

return generations
