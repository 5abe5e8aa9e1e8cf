-- Tell whether scripts see a subscriber of a channel, as they must to recognize a silent worker.
-- ARGV: prefix, channel
-- Returns: 1 or 0
-- Safe to repeat: it only reads.
return require('presence').is_subscribed(ARGV[2]) and 1 or 0
