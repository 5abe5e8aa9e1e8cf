-- scripts.py puts this file before every script, followed by load_module(), which contains the modules that the script
-- needs. ARGV[1] of every script is Kombu's global_keyprefix.
-- luacheck: ignore is_loaded key_root load_module require require_lazily

-- Redis checks maxmemory only at a script's first write, and always allows DEL, so workers can drain a full server. On
-- a replica, this line fails before the script has changed anything.
-- Callers pass the key `nothing` as the last of KEYS. It never exists, so a cluster refuses the whole script while
-- the hash slot is migrating, when some of the script's keys may already be on another node.
redis.call('DEL', KEYS[#KEYS])

local key_root = ARGV[1] .. constants.KEY_ROOT
local loaded, load_module = {}, nil

-- Return a module of lib/, running its file on first use. Module state lasts for one script call.
local function require(name)
  local module = loaded[name]
  if not module then
    module = load_module(name)
    loaded[name] = module
  end
  return module
end

-- Return whether a module has run in this call.
local function is_loaded(name)
  return loaded[name] ~= nil
end

local stand_ins = {}

-- Return a stand-in for a module that most calls do not use. Its file runs when a field is first read.
local function require_lazily(name)
  stand_ins[name] = stand_ins[name]
    or setmetatable({}, {
      __index = function(_, field)
        return require(name)[field]
      end,
    })
  return stand_ins[name]
end
