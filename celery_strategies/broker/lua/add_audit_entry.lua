-- Append to the audit log. This is a script so that it also works while Redis is out of memory.
-- ARGV: prefix, stream ('changes' or 'revokes'), entry (JSON), duplicate window (ms; 0 for none)
-- Returns: the id of the entry, or nil if an equal entry was added within the window
-- Safe to repeat: only within the duplicate window. Otherwise the log shows the change twice.
local call = require('commands').call
local keys = require('keys')

local stream, entry, window_ms = ARGV[2], ARGV[3], ARGV[4]
-- As in audit.py.
local MAX_ENTRIES = 10000

if window_ms ~= '0' and not call('SET', keys.audited(redis.sha1hex(entry)), 1, 'NX', 'PX', window_ms) then
  return nil
end
return call('XADD', keys.audit_log(stream), 'MAXLEN', MAX_ENTRIES, '*', 'entry', entry)
