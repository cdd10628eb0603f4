-- Calls library functions with boundary values. Each call takes bytes of ARGV[1]: the function, the number of arguments,
-- and each argument. Functions and earlier results are arguments too.

-- These have the keys that Lua probes to find a length: about 2^31 and 2^22.
local longest = {
  [511]=1, [1022]=1, [2044]=1, [4088]=1, [8176]=1, [16352]=1, [32704]=1, [65408]=1, [130816]=1, [261632]=1,
  [523264]=1, [1046528]=1, [2093056]=1, [4186112]=1, [8372224]=1, [16744448]=1, [33488896]=1, [66977792]=1,
  [133955584]=1, [267911168]=1, [535822336]=1, [1071644672]=1, [1607467008]=1, [1875378176]=1, [2009333760]=1,
  [2076311552]=1, [2109800448]=1, [2126544896]=1, [2134917120]=1, [2139103232]=1, [2141196288]=1, [2142242816]=1,
  [2142766080]=1, [2143027712]=1, [2143158528]=1, [2143223936]=1, [2143256640]=1, [2143272992]=1, [2143281168]=1,
  [2143285256]=1, [2143287300]=1, [2143288322]=1, [2143288833]=1, [2143289088]=1, [2143289216]=1, [2143289280]=1,
  [2143289312]=1, [2143289328]=1, [2143289336]=1, [2143289340]=1, [2143289342]=1, [2143289343]=1,
  ("x"):rep(510):byte(1, -1),
}
local sparse = {
  1, 1,
  [3]=1, [6]=1, [12]=1, [24]=1, [48]=1, [96]=1, [192]=1, [384]=1, [768]=1, [1536]=1, [3072]=1, [6144]=1, [12288]=1,
  [24576]=1, [49152]=1, [98304]=1, [196608]=1, [393216]=1, [786432]=1, [1572864]=1, [3145728]=1,
}
local cyclic = { map = {} }
cyclic[1], cyclic.map[cyclic] = cyclic, cyclic

local input, at, step = ARGV[1], 0, nil
local function next_byte()
  at = at + 1
  return input:byte(at) or 0
end
local function reenter() return step() end

local functions = {
  assert, error, getmetatable, ipairs, next, pairs, pcall, rawequal, rawget, rawset, select, setmetatable, tonumber,
  tostring, type, unpack, xpcall,
  string.byte, string.char, string.find, string.format, string.gmatch, string.gsub, string.len, string.lower,
  string.match, string.rep, string.reverse, string.sub, string.upper,
  table.concat, table.foreach, table.foreachi, table.getn, table.insert, table.maxn, table.remove, table.setn, table.sort,
  math.floor, math.fmod, math.frexp, math.ldexp, math.max, math.modf, math.pow, math.random, math.randomseed,
  bit.band, bit.lshift, bit.tobit, bit.tohex, cjson.decode, cjson.encode,
  cmsgpack.pack, cmsgpack.unpack, cmsgpack.unpack_limit, cmsgpack.unpack_one,
  redis.call, redis.error_reply, redis.pcall, redis.setresp, redis.sha1hex, redis.status_reply,
  reenter,
  function(...) return { ... } end,
  function(a, b) return a .. b end,
  function(a, b) return a + b end,
  function(a, b) return a < b end,
  function(a) return #a end,
  function(t, key) return t[key] end,
  function(t, key, value) t[key] = value end,
  function(f, t) return f(unpack(t)) end,
  function() return input:sub(at + 2, at + 1 + next_byte()) end,
}
local values = {
  0, 1, 2, -1, 0.5, 255, 7990, 8000, 2^22, -2^22, 2^31 - 1, 2^31, -2^31, 2^32 + 1, 2^53, 2^63, -2^63, 2^64, 1e308, 1/0,
  -1/0, 0/0, true, false, cjson.null,
  "", "#", "k", "rpush", "lrange", "hset", "hgetall", "0x7fffffff", "(.)(.-)", "%d%c%x", "%99.99f%q%s", "\0\255", input,
  {}, { 3, 1, 2, 5, 4 }, { "b", "a", err = "c" }, longest, sparse, cyclic, _G, redis, string,
  { __index = reenter, __newindex = reenter, __call = reenter, __lt = reenter, __concat = reenter, __tostring = reenter },
  { __mode = "kv" },
  unpack(functions),
}

local function arguments(count)
  if count > 0 then return values[next_byte()], arguments(count - 1) end
end
function step()
  local _, result = pcall(functions[next_byte() % #functions + 1], arguments(next_byte() % 5))
  values[#values + 1] = result
  return result
end
while at < math.min(#input, 100) do step() end
return values[#values]
