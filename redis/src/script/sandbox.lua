-- Builds the globals of scripts, and returns the function that runs one. `host` has the functions written in Rust.
--
-- Lua's C functions check their lengths, and the time limit interrupts those of `table` (build.rs). Any other that could
-- take long is replaced here.
local host = ...
local error, pcall, rawset, select, setfenv, setmetatable, type, unpack, xpcall =
  error, pcall, rawset, select, setfenv, setmetatable, type, unpack, xpcall
local READ_ONLY = "Attempt to modify a readonly table"
-- Inserting at a negative position takes a step for each one up to the list. A position and the next must fit an int.
local POSITION_MIN, POSITION_MAX = -2 ^ 22, 2 ^ 31 - 2

local shared = {}
local function refuse() error(READ_ONLY, 2) end
local function share(library)
  local proxy = setmetatable({}, { __index = library, __newindex = refuse, __metatable = false })
  shared[proxy] = true
  return proxy
end

-- Rust functions take any number of arguments, and return any number of results, as a table and a count.
local function variadic(f)
  return function(...)
    local results, count = f({ ... }, select("#", ...))
    return unpack(results, 1, count)
  end
end

local function check_position(position)
  position = tonumber(position) or 0
  if not (position >= POSITION_MIN and position <= POSITION_MAX) then error("position out of range", 3) end
end

local insert, remove, sort = table.insert, table.remove, table.sort
function table.insert(list, ...)
  if shared[list] then error(READ_ONLY, 2) end
  if select("#", ...) > 1 then check_position((...)) end
  return insert(list, ...)
end
function table.remove(list, position)
  if shared[list] then error(READ_ONLY, 2) end
  return remove(list, position)
end
-- Unlike Lua, torc accepts `false` for the default order.
function table.sort(list, order) return sort(list, order or nil) end

function string.rep(text, count) return text == "" and "" or host.rep(text, count) end
string.find, string.match = host.find, host.match
local concat, find, sub = table.concat, host.find, string.sub

-- Rust functions never call back into a script: nested calls would each hold memory that the limit does not count.
function string.gsub(text, pattern, replacement, limit)
  local kind = type(replacement)
  if kind == "string" or kind == "number" then return host.gsub(text, pattern, replacement, limit) end
  if kind ~= "function" and kind ~= "table" then error("bad argument #3 to 'gsub' (string/function/table expected)", 2) end
  if type(text) ~= "string" then text = host.gsub(text, pattern, "", 0) end -- converts a number, or fails
  limit = math.min(limit or math.huge, sub(pattern, 1, 1) == "^" and 1 or math.huge)
  local function replace(first, last, ...)
    if not first then return end
    if kind == "table" then return first, last, replacement[... or sub(text, first, last)] end
    if ... then return first, last, (replacement(...)) end
    return first, last, (replacement(sub(text, first, last)))
  end
  local chunks, parts, length, copied, from, count = nil, {}, 0, 0, 1, 0
  while count + 1 <= limit and from <= #text + 1 do
    local first, last, new = replace(find(text, pattern, from))
    if not first then break end
    if new then
      if type(new) ~= "string" and type(new) ~= "number" then error("invalid replacement value (a " .. type(new) .. ")", 2) end
      length = length + 1
      parts[length], copied = first > copied + 1 and sub(text, copied + 1, first - 1) .. new or new, last
      if length == 1024 then
        chunks = chunks or {}
        chunks[#chunks + 1], parts, length = concat(parts), {}, 0
      end
    end
    from, count = (last > first and last or first) + 1, count + 1
  end
  parts[length + 1] = sub(text, copied + 1)
  if not chunks then return concat(parts), count end
  chunks[#chunks + 1] = concat(parts)
  return concat(chunks), count
end
function string.gmatch(text, pattern)
  local position = 0
  local function step(next_position, ...)
    position = next_position or position
    return ...
  end
  return function() return step(host.match_from(text, pattern, position)) end
end
string.dump, string.gfind = nil, nil
getmetatable("").__metatable = false

function math.random(low, high)
  local fraction = host.random()
  if not low then return fraction end
  if not high then low, high = 1, low end
  low, high = math.floor(low), math.floor(high)
  if low > high then error("bad argument to 'random' (interval is empty)", 2) end
  return low + math.floor(fraction * (high - low + 1))
end
math.randomseed = host.seed

local function caught(ok, ...)
  if ok then return ok, ... end
  return false, host.caught((...))
end
local function handled(handler, ok, ...)
  if ok then return ok, ... end
  return false, (select(2, caught(pcall(handler, ...))))
end

-- Set during a run.
local call, protocol
local redis = {
  call = function(...)
    local reply, has_failed = call({ ... }, select("#", ...), protocol)
    if has_failed then error(reply) end
    return reply
  end,
  pcall = function(...) return (call({ ... }, select("#", ...), protocol)) end,
  setresp = function(version)
    if version ~= 2 and version ~= 3 then error({ err = "ERR RESP version must be 2 or 3." }) end
    protocol = version
  end,
  error_reply = host.error_reply,
  status_reply = function(text)
    return type(text) == "string" and { ok = text } or { err = "ERR wrong number or type of arguments" }
  end,
  sha1hex = function(...)
    if select("#", ...) ~= 1 then error({ err = "ERR wrong number of arguments" }) end
    return host.sha1hex(... or "")
  end,
  log = function() end,
  replicate_commands = function() return true end,
  set_repl = function() end,
  LOG_DEBUG = 0, LOG_VERBOSE = 1, LOG_NOTICE = 2, LOG_WARNING = 3,
  REPL_NONE = 0, REPL_AOF = 1, REPL_SLAVE = 2, REPL_REPLICA = 2, REPL_ALL = 3,
  REDIS_VERSION = "7.2.0", REDIS_VERSION_NUM = 0x070200,
}

for _, name in ipairs({ "band", "bor", "bxor" }) do host.bit[name] = variadic(host.bit[name]) end
for name, f in pairs(host.cmsgpack) do host.cmsgpack[name] = variadic(f) end

local globals = {
  _VERSION = _VERSION, assert = assert, error = error, getmetatable = getmetatable, ipairs = ipairs, next = next,
  pairs = pairs, rawequal = rawequal, rawget = rawget, select = select, setmetatable = setmetatable,
  tonumber = tonumber, tostring = tostring, type = type,
  pcall = function(...) return caught(pcall(...)) end,
  -- Lua would run the handler where it cannot be interrupted.
  xpcall = function(f, handler) return handled(handler, caught(pcall(f))) end,
  rawset = function(target, key, value)
    if shared[target] then error(READ_ONLY, 2) end
    return rawset(target, key, value)
  end,
  unpack = function(...)
    local _, first, last = ...
    check_position(first)
    check_position(last)
    return unpack(...)
  end,
  redis = share(redis), string = share(string), table = share(table), math = share(math),
  bit = share(host.bit), cjson = share(host.cjson), cmsgpack = share(host.cmsgpack),
}
setmetatable(globals, {
  __index = function(_, name) error("Script attempted to access nonexistent global variable '" .. tostring(name) .. "'", 2) end,
})
local environment = { __index = globals, __newindex = refuse, __metatable = false }

return function(script, keys, args, new_call)
  local own = { KEYS = keys, ARGV = args }
  own._G = own
  call, protocol = new_call, 2
  local ok, result = xpcall(setfenv(script, setmetatable(own, environment)), host.describe)
  setfenv(script, globals)
  call = nil
  return ok, result, protocol
end
