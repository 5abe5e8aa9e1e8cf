-- Redis embeds Lua 5.1 and forbids scripts to create globals.
std = 'lua51'
-- broker/scripts.py replaces the fields of `constants`, `models` and `kombu_names` with their values.
-- _prelude.lua defines the names in the second line, and `this_call`.
read_globals = {
  'redis', 'cjson', 'KEYS', 'ARGV', 'constants', 'models', 'kombu_names',
  'call', 'clock', 'commands', 'ids', 'keys', 'require_lazily', 'end_call',
}
globals = { 'this_call' }
max_line_length = 120
