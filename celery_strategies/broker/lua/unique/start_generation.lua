-- Record that a debounced job starts, unless a later job of its key has started. The jobs of a key are numbered by
-- publish_unique.lua, and a retry or a redelivery keeps the number of its job.
-- ARGV: prefix, unique key, generation, task id
-- Returns: nil if the job may start, else the task id of the job that supersedes it
-- Safe to repeat: a generation does not supersede itself.
return require('generations').start(ARGV[2], tonumber(ARGV[3]), ARGV[4])
