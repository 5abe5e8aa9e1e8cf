-- The version of the data layout. Only workers of one layout run at a time.
local layout = {}

-- Return an error reply if the `stored` version, which is false if there is none, is one that this code does not know.
function layout.refuse_unknown(stored)
  if stored and (tonumber(stored) or math.huge) > constants.LAYOUT_VERSION then
    return redis.error_reply('LAYOUT ' .. (constants.LAYOUT_ERROR):format(stored, constants.LAYOUT_VERSION))
  end
end

-- Return an error reply if a worker with an older layout has a lease. Until a newer worker has raised the `stored`
-- version, the older release can go on as if nothing had happened.
function layout.refuse_beside_older_worker(stored)
  if (tonumber(stored) or math.huge) >= constants.LAYOUT_VERSION then
    return nil
  end
  for _, id in ipairs(call('ZRANGEBYSCORE', keys.workers, clock.now_ms, '+inf')) do
    local fields = call('HMGET', keys.worker(id), 'layout', 'registered', 'info')
    local version, is_registered, encoded_info = unpack(fields)
    if is_registered and (tonumber(version) or 0) < constants.LAYOUT_VERSION then
      local name = (commands.decode(encoded_info, keys.worker(id)) or {}).name or id
      return redis.error_reply('LAYOUT ' .. (constants.OLDER_WORKER_ERROR):format(name))
    end
  end
end

return layout
