-- Redis embeds Lua 5.1 and forbids scripts to create globals.
std = 'lua51'
-- broker/scripts.py replaces the fields of `constants`, `models` and `kombu_names` with their values.
-- _prelude.lua defines `this_call` and `require_lazily`.
read_globals = { 'redis', 'cjson', 'KEYS', 'ARGV', 'constants', 'models', 'kombu_names', 'require_lazily' }
globals = { 'this_call' }
max_line_length = 120
