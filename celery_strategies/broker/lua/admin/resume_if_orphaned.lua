-- Let a stopped sequence go on if the job that it waits for was deleted from outside. Only `repair` calls this.
-- ARGV: prefix, queue, priority, tenant, cause (see subqueues.stop_sequence()), dry run (0 or 1)
-- Returns: 1 if the sequence was stopped by a job that is gone, else nil
-- Safe to repeat: the second call finds the sequence running.
local failed_jobs = require('failed_jobs')
local reservations = require('reservations')
local subqueues = require('subqueues')

local queue = ARGV[2]
local priority = ARGV[3]
local tenant = ARGV[4]
local cause = ARGV[5]
local is_dry_run = ARGV[6] == '1'
if reservations.find(cause) or failed_jobs.get(cause:sub(#constants.ID_SEPARATOR + 1)) then
  return nil
end
local is_orphaned = is_dry_run or subqueues.resume_sequence(queue, priority, tenant, cause)
return is_orphaned and 1 or nil
