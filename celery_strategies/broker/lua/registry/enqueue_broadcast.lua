-- Add a worker's copy of a broadcast message to its broadcast queue.
-- ARGV: prefix, worker id, call number, the queue's list, message
-- Returns: 1, or 0 if the message was already added
-- Safe to repeat: a call is ignored unless its number is higher than the worker's last.
local number_key = keys.broadcast_number(ARGV[2])
local number = ARGV[3]
local NUMBER_TTL_MS = 3600000

if tonumber(number) <= (tonumber(redis.call('MGET', number_key)[1]) or 0) then
  return 0
end
redis.call('LPUSH', ARGV[4], ARGV[5])
redis.call('SET', number_key, number, 'PX', NUMBER_TTL_MS)
return 1
