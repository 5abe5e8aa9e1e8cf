-- scripts.py puts this file before every script, and before the library of functions. load_module() follows, which
-- contains the modules that are needed. ARGV[1] of every script is Kombu's global_keyprefix. Every file can use the
-- modules `clock`, `commands`, `ids` and `keys` without requiring them, and `call`, which is commands.call().
--
-- In the library, a module runs once and then serves all calls, whatever their database and key prefix. So a module
-- must not change its own variables, and its top level must not read ARGV, a key's name or the clock. Whatever belongs
-- to one call is a field of `this_call`, which the module that owns the field creates when it needs it. The one
-- exception is a cache of key names in _selection.lua.
-- luacheck: ignore begin_call call clock end_call ids key_root keys load_module require require_lazily this_call
local this_call, key_root, call, clock, commands, ids, keys

local loaded = {}
local load_module

-- Return a module, running its file `_<name>.lua` on first use.
local function require(name)
  local module = loaded[name]
  if not module then
    module = load_module(name)
    loaded[name] = module
  end
  return module
end

-- Forget the previous call.
local function begin_call()
  this_call = {}
  key_root = ARGV[1] .. constants.KEY_ROOT
  if not call then
    clock = require('clock')
    commands = require('commands')
    ids = require('ids')
    keys = require('keys')
    call = commands.call
  end
end

-- Unblock the waiters of the limits that the call has changed, wake workers, and pass on the script's reply. This
-- follows every script that does not call it itself. A module that has put off such work is already loaded.
local function end_call(reply)
  if this_call.changed_limits then
    loaded.limits.unblock_changed()
  end
  if this_call.activated_queues then
    loaded.fair_share.wake_workers()
  end
  return reply
end

-- Return a stand-in for a module that most calls do not use. Its file runs when a field is first read.
local function require_lazily(name)
  return setmetatable({}, {
    __index = function(_, field)
      return require(name)[field]
    end,
  })
end
