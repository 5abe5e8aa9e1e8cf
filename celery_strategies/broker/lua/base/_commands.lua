-- Run Redis commands so that a damaged or foreign key cannot abort a script. Redis does not roll back a failed script,
-- so an error halfway could lose a message, and would recur for every queue of the worker.
local commands = {}

local MAX_PROBLEMS = 20
local PROBLEM_TTL_MS = 60000

-- Make every worker register again with its next heartbeat: see _registration.lua.
function commands.increment_revision()
  local revision = tonumber(redis.call('MGET', keys.revision)[1]) or 0
  redis.call('SET', keys.revision, revision + 1, 'PX', clock.DAY_MS)
end

-- Record a problem for the log. heartbeat.lua passes recent problems to the workers.
function commands.warn(problem)
  commands.call('ZADD', keys.problems, clock.now_ms, problem)
  redis.call('ZREMRANGEBYRANK', keys.problems, 0, -MAX_PROBLEMS - 1)
  redis.call('PEXPIRE', keys.problems, PROBLEM_TTL_MS)
end

-- Run a command on a key under 'strategies:', like redis.call. A key of the wrong type is first renamed, and a counter
-- that is not a number is reset. Both are reported.
function commands.call(command, key, ...)
  local reply = redis.pcall(command, key, ...)
  if type(reply) ~= 'table' or not reply.err then
    return reply
  end
  if reply.err:find('WRONGTYPE', 1, true) or command == 'INCR' and reply.err:find('integer', 1, true) then
    local new_name = keys.foreign_value(key:sub(#ARGV[1] + #constants.KEY_ROOT + 1))
    redis.call('RENAME', key, new_name)
    commands.increment_revision() -- The workers restore what they had stored in the key.
    commands.warn('The key ' .. key .. ' had the wrong type, and was renamed to ' .. new_name)
  elseif command == 'HINCRBY' and reply.err:find('integer', 1, true) then
    redis.call('HDEL', key, (...))
    commands.warn('The key ' .. key .. ' had an invalid counter, which was reset')
  end
  return redis.call(command, key, ...)
end

-- Run a command on one of Kombu's lists. A key of another type may belong to another application, so it is reported and
-- left alone, and the result is false.
function commands.call_list(command, key, ...)
  local reply = redis.pcall(command, key, ...)
  if type(reply) ~= 'table' or not reply.err then
    return reply
  elseif not reply.err:find('WRONGTYPE', 1, true) then
    return redis.call(command, key, ...)
  end
  local actual = redis.call('TYPE', key).ok
  commands.warn('Cannot fetch jobs: the key ' .. key .. ' is a ' .. actual .. ', not a list: rename or delete it')
  return false
end

-- Return some fields of a hash by their names. An absent field is false.
function commands.read_fields(key, names)
  local values = commands.call('HMGET', key, unpack(names))
  local fields = {}
  for index = 1, #names do
    fields[names[index]] = values[index]
  end
  return fields
end

-- Set a field of a hash, or delete it if `value` is nil or false.
function commands.set_or_delete(key, field, value)
  if value then
    commands.call('HSET', key, field, value)
  else
    commands.call('HDEL', key, field)
  end
end

-- Decode a JSON object or array that was read from `key`. Returns nil if it is absent, or invalid, which is reported.
function commands.decode(encoded, key)
  if encoded then
    local ok, value = pcall(cjson.decode, encoded)
    if ok and type(value) == 'table' then
      return value
    end
    commands.increment_revision()
    commands.warn('The key ' .. key .. ' has an invalid field')
  end
end

return commands
