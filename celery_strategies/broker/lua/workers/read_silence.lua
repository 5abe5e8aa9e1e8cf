-- Tell for how long the others wait for a worker whose lease has expired: see _presence.lua.
-- ARGV: prefix, worker id
-- Returns: {the deadline (ms), or 0 unless the worker is silent; the end of its grace period (ms), or 0 if that has not
--   begun}
-- Safe to repeat: it only reads.
local presence = require('presence')
local workers = require('workers')

local worker_id = ARGV[2]
local has_begun = presence.get_silent_since(worker_id)
local grace_end = has_begun and presence.get_grace_end(worker_id, workers.get_info(worker_id))
return { presence.get_deadline(worker_id) or 0, grace_end or 0 }
