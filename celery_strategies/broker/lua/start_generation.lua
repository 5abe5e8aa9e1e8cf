-- Record that a debounced job starts, unless a later job of its key has started. The jobs of a key are numbered by
-- publish_unique.lua, and a retry or a redelivery keeps the number of its job.
-- ARGV: prefix, unique key, generation, task id
-- Returns: nil if the job may start, else the task id of the job that supersedes it
-- Safe to repeat: a generation does not supersede itself.
local call = require('commands').call
local clock = require('clock')
local keys = require('keys')

local key, generation = keys.generations(ARGV[2]), tonumber(ARGV[3])
local latest, started, started_id = unpack(call('HMGET', key, 'latest', 'started', 'started_id'))
if generation < (tonumber(started) or 0) then
  return started_id or ''
end
call('HSET', key, 'started', generation, 'started_id', ARGV[4], 'latest', math.max(generation, tonumber(latest) or 0))
call('PEXPIRE', key, math.max(call('PTTL', key), clock.DAY_MS))
return nil
