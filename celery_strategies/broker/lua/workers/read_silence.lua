-- Tell until when a worker whose lease has expired keeps its jobs: see _presence.lua.
-- ARGV: prefix, worker id
-- Returns: {the deadline (ms), or 0 unless the worker is silent; when it was found silent (ms), or 0}
-- Safe to repeat: it only reads.
local presence = require('presence')

return { presence.get_deadline(ARGV[2]) or 0, presence.get_silent_since(ARGV[2]) or 0 }
