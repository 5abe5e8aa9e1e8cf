-- Scan a long list to remove jobs from its middle, which Redis cannot do in bounded time.
--
-- The jobs that stay move from the front of the list to the back of a second list, which fetches read first. So the
-- order holds at every step, and strategies workers can drain an unfinished scan. The second list of a subqueue
-- is its `scanned` list. That of Kombu's list is the subqueue of jobs without a tenant.
local call = require('commands').call
local ids = require('ids')
local keys = require('keys')

local scans = {}

local LEASE_MS = 3000

-- Acquire or renew the lease that lets one caller at a time scan a queue. Returns false if another caller holds it.
function scans.acquire(queue, token)
  return (call('GET', keys.editor(queue)) or token) == token and call('SET', keys.editor(queue), token, 'PX', LEASE_MS)
end

-- Return the key of the list to scan, and that of the list for its scanned jobs. `source` is 'kombu' or 'jobs'.
function scans.get_lists(queue, source, priority, subqueue)
  if source == 'kombu' then
    return keys.kombu_list(queue, priority), keys.jobs(queue, priority, ids.NO_TENANT)
  end
  return keys.jobs(queue, priority, subqueue), keys.scanned(queue, priority, subqueue)
end

return scans
