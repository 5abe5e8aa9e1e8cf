-- Tell the other copies of a job what this one has done. check_cancelled.lua reads the marks.
-- ARGV: prefix, the id that the copies share, marks (see worker/execution/copies.py)
-- Returns: nil
-- Safe to repeat: the marks are a set.
local key = keys.copies(ARGV[2])
call('SADD', key, unpack(ARGV, 3))
call('PEXPIRE', key, clock.DAY_MS)
