-- Builds the environment of scripts. It has three jobs:
--
-- 1. Scripts reach only the functions listed here, and cannot change them for later scripts.
-- 2. The meter can stop every script. It sees only Lua instructions, so library functions that could run for long are
--    written in Lua here, or pay in advance.
-- 3. Scripts written for Lua 5.1 keep working, where every number is a float and a whole number has no ".0".

local host = ...
local error, getmetatable, pairs, pcall, rawget, rawset = error, getmetatable, pairs, pcall, rawget, rawset
local select, setmetatable, tonumber, tostring, type = select, setmetatable, tonumber, tostring, type
local format, math_type, tointeger, unpack = string.format, math.type, math.tointeger, table.unpack

local function pick(library, names)
  local picked = {}
  for name in names:gmatch("%S+") do picked[name] = library[name] end
  return picked
end

local read_only = {}
local function refuse_write() error("Attempt to modify a readonly table", 2) end
local function protect(library)
  local proxy = setmetatable({}, { __index = library, __newindex = refuse_write, __metatable = false })
  read_only[proxy] = true
  return proxy
end

-- Numbers

local function text(value)
  if math_type(value) == "float" then return format("%.14g", value) end
  return value
end

local function truncate(value)
  local number = tonumber(value)
  if math_type(number) ~= "float" then return number or value end
  return tointeger(number >= 0 and number // 1 or -(-number // 1)) or number
end

local function joinable(value)
  local kind = type(value)
  if kind ~= "string" and kind ~= "number" and not getmetatable(value) then
    error("attempt to concatenate a " .. kind .. " value", 3)
  end
  return text(value)
end

-- `a .. join .. b` calls this twice: first with `join` and `b`, then with `a` and `join`.
local join, right = {}, nil
setmetatable(join, { __metatable = false, __concat = function(a, b)
  if a ~= join then return joinable(a) .. right end
  right = joinable(b)
  return join
end })
read_only[join] = true

local safe_math = pick(math, "abs acos asin atan ceil cos deg exp floor fmod huge log max min modf pi rad sin sqrt tan")
safe_math.atan2, safe_math.mod = math.atan, math.fmod
function safe_math.pow(base, exponent) return base ^ exponent end
function safe_math.log10(number) return math.log(number, 10) end
function safe_math.ldexp(number, exponent) return number * 2.0 ^ exponent end
function safe_math.randomseed(seed) math.randomseed(truncate(seed)) end
function safe_math.random(low, high)
  if high then return math.random(truncate(low), truncate(high)) end
  if low then return math.random(truncate(low)) end
  return math.random()
end

local function tobit(number) return ((truncate(number) & 0xffffffff) ~ 0x80000000) - 0x80000000 end
local function fold(combine)
  return function(first, ...)
    local result = tobit(first)
    for _, number in ipairs({ ... }) do result = combine(result, tobit(number)) end
    return result
  end
end
local bit = {
  tobit = tobit,
  band = fold(function(a, b) return a & b end),
  bor = fold(function(a, b) return a | b end),
  bxor = fold(function(a, b) return a ~ b end),
  tohex = function(number, digits)
    digits = digits or 8
    local hex = format(digits < 0 and "%08X" or "%08x", tobit(number) & 0xffffffff)
    return string.sub(hex, 9 - math.min(math.abs(digits), 8))
  end,
  bnot = function(number) return ~tobit(number) end,
  lshift = function(number, places) return tobit(tobit(number) << (places & 31)) end,
  rshift = function(number, places) return tobit((tobit(number) & 0xffffffff) >> (places & 31)) end,
  arshift = function(number, places) return tobit(number) // (1 << (places & 31)) end,
}

-- Strings

local safe_string = pick(string, "byte char len lower reverse upper")
function safe_string.sub(subject, first, last) return string.sub(text(subject), truncate(first), truncate(last)) end
function safe_string.rep(part, times)
  if part == "" then return part end
  return string.rep(text(part), truncate(times))
end
function safe_string.find(subject, pattern, first, is_plain)
  host.charge_pattern(text(subject), pattern, is_plain)
  return string.find(text(subject), pattern, first, is_plain)
end
for _, name in ipairs({ "match", "gmatch", "gsub" }) do
  safe_string[name] = function(subject, pattern, third, ...)
    subject = text(subject)
    -- `gmatch` has no anchor, and `gsub` reads its replacement once for each match.
    host.charge_pattern(subject, name == "gmatch" and " " .. pattern or pattern)
    if type(third) == "string" then host.charge_pattern(subject, third, true) end
    return string[name](subject, pattern, text(third), ...)
  end
end
function safe_string.format(template, ...)
  local values, index = table.pack(...), 0
  for conversion in string.gmatch(template, "%%[-+ #%d.]*(.?)") do
    if conversion ~= "%" then index = index + 1 end
    if conversion == "s" or conversion == "q" then
      values[index] = text(values[index])
    elseif string.find("cdioxX", conversion, 1, true) then
      values[index] = truncate(values[index])
    end
  end
  return format(template, unpack(values, 1, values.n))
end

-- Tables

local safe_table = { unpack = unpack }
function safe_table.getn(list) return #list end
function safe_table.insert(list, position, ...)
  local last = #list
  if select("#", ...) == 0 then
    list[last + 1] = position
    return
  end
  for index = last, position, -1 do list[index + 1] = list[index] end
  list[position] = ...
end
function safe_table.remove(list, position)
  local last = #list
  position = position or last
  if position < 1 or position > last then return end
  local removed = list[position]
  for index = position, last - 1 do list[index] = list[index + 1] end
  list[last] = nil
  return removed
end
function safe_table.concat(list, separator, first, last)
  local parts = {}
  for index = first or 1, last or #list do parts[#parts + 1] = text(list[index]) or false end
  return table.concat(parts, text(separator))
end
function safe_table.sort(list, is_less)
  table.sort(list, function(a, b)
    if is_less then return is_less(a, b) end
    return a < b
  end)
end

-- Errors

-- Passes on what `pcall` returned, unless the script must stop. As in Redis, the error of a command becomes a string.
local function caught(succeeded, ...)
  if succeeded then return true, ... end
  local failure = ...
  host.check(failure)
  if type(failure) == "userdata" then return false, host.message(failure) end
  return false, type(failure) == "table" and rawget(failure, "err") or failure
end

local function handled(handler, succeeded, ...)
  if succeeded then return true, ... end
  return false, (handler(...))
end

-- Redis

local run_command
local redis = { LOG_DEBUG = 0, LOG_VERBOSE = 1, LOG_NOTICE = 2, LOG_WARNING = 3, sha1hex = host.sha1hex, log = host.log }
function redis.pcall(...) return run_command(...) end
function redis.call(...)
  local reply = run_command(...)
  if type(reply) == "table" and reply.err then error(reply) end
  return reply
end
function redis.status_reply(message) return { ok = message } end
function redis.error_reply(message)
  if string.sub(message, 1, 1) == "-" then message = string.sub(message, 2) end
  return { err = string.find(message, " ", 1, true) and message or "ERR " .. message }
end
function redis.replicate_commands() return true end
function redis.setresp(version)
  if version ~= 2 then error("scripts get replies in RESP2 only", 2) end
end

local function to_text(value) return tostring(text(value)) end
local cjson = { decode = host.decode, null = host.null, encode = function(value) return host.encode(value, to_text) end }

local globals = pick(_G, "assert error getmetatable ipairs next pairs rawequal rawget select tonumber type")
globals.tostring, globals.unpack = to_text, unpack
function globals.pcall(...) return caught(pcall(...)) end
function globals.xpcall(action, handler, ...) return handled(handler, caught(pcall(action, ...))) end
function globals.rawset(target, key, value)
  if read_only[target] then refuse_write() end
  return rawset(target, key, value)
end
function globals.setmetatable(target, metatable)
  -- A finalizer would run where the meter cannot stop it. Lua 5.1 ignores it on tables, too.
  if type(metatable) == "table" and rawget(metatable, "__gc") ~= nil then error("__gc is not supported", 2) end
  return setmetatable(target, metatable)
end
for name, library in pairs({ math = safe_math, string = safe_string, table = safe_table, bit = bit, cjson = cjson, redis = redis }) do
  globals[name] = protect(library)
end
globals.server = globals.redis
setmetatable(globals, { __index = function(_, name)
  error("Script attempted to access nonexistent global variable '" .. tostring(name) .. "'", 2)
end })
local environment = protect(globals)
globals._G = environment

local string_metatable = getmetatable("")
string_metatable.__index, string_metatable.__metatable = safe_string, false

-- Runs a compiled script. Returns whether it succeeded, and its result or its error.
local function run(script, keys, arguments, commands, seed)
  run_command, right = commands, nil
  math.randomseed(seed)
  return caught(pcall(script, keys, arguments, join))
end

return environment, run
