-- scripts.py puts this file before every script, followed by one entry in `loaders` for each module that the script
-- needs. ARGV[1] of every script is Kombu's global_keyprefix.
-- luacheck: ignore loaders require

-- Redis checks maxmemory only at a script's first write, and always allows DEL, so workers can drain a full server. On
-- a replica, this line fails before the script has changed anything.
-- Callers pass the key `nothing` as the last of KEYS. It never exists, so a cluster refuses the whole script while
-- the hash slot is migrating, when some of the script's keys may already be on another node.
redis.call('DEL', KEYS[#KEYS])

local loaders, loaded = {}, {}

-- Return a module of lib/, running its file on first use. Module state lasts for one script call.
local function require(name)
  local module = loaded[name]
  if not module then
    module = loaders[name]()
    loaded[name] = module
  end
  return module
end
