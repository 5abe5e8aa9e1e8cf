-- Find the queues that have a backlog.
-- ARGV: prefix, queue, ...
-- Returns: their names
-- Safe to repeat: it changes nothing.
local found = {}
for i = 2, #ARGV do
  local places = {}
  for priority = 0, constants.LAST_PRIORITY do
    table.insert(places, keys.kombu_list(ARGV[i], priority))
    table.insert(places, keys.subqueues(ARGV[i], priority))
  end
  if redis.call('EXISTS', unpack(places)) > 0 then
    table.insert(found, ARGV[i])
  end
end
return found
