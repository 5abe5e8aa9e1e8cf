-- Record that a debounced job starts, unless a later job of its key has started. The jobs of a key are numbered by
-- publish_unique.lua, and a retry or a redelivery keeps the number of its job.
-- ARGV: prefix, unique key, generation
-- Returns: 1 if the job may start; 0 if it is superseded
-- Safe to repeat: a generation does not supersede itself.
local call = require('commands').call
local clock = require('clock')
local keys = require('keys')

local key, generation = keys.generations(ARGV[2]), tonumber(ARGV[3])
local latest, started = unpack(call('HMGET', key, 'latest', 'started'))
if generation < (tonumber(started) or 0) then
  return 0
end
call('HSET', key, 'started', generation, 'latest', math.max(generation, tonumber(latest) or 0))
call('PEXPIRE', key, math.max(call('PTTL', key), clock.DAY_MS))
return 1
