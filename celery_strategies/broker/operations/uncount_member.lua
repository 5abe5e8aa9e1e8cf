-- Remove a member's failure from a chord in Celery's Redis result backend, unless all members have ended.
-- KEYS: the chord's results, its size, the change of its size, the members that were counted
-- ARGV: the member's name in the last key, then its failures as stored
-- Returns: 1 if the chord still waits, else 0
-- Safe to repeat: the second call finds nothing to remove.
local results, size, change, counted = unpack(KEYS)
local is_list = redis.call('TYPE', results).ok == 'list'
local total = redis.call('GET', size)
if not total or redis.call(is_list and 'LLEN' or 'ZCARD', results) >= total + (redis.call('GET', change) or 0) then
  return 0
end
for i = 2, #ARGV do
  redis.call(unpack(is_list and { 'LREM', results, 0, ARGV[i] } or { 'ZREM', results, ARGV[i] }))
  redis.call('SREM', counted, ARGV[1])
end
return 1
