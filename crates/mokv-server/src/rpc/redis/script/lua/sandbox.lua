-- Builds the environment of scripts. It has three jobs:
--
-- 1. Scripts reach only the functions listed here, and cannot change them for later scripts.
-- 2. The meter can stop every script. It sees only Lua instructions, so library functions that could run for long are
--    written in Lua here, or in Rust.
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

local SPECIAL_NUMBERS = { inf = math.huge, ["+inf"] = math.huge, ["-inf"] = -math.huge, nan = math.abs(0 / 0) }

local function text(value)
  if math_type(value) == "float" then return format("%.14g", value) end
  return value
end

local function to_number(value, base)
  if base and base ~= 10 then value = tonumber(text(value), base) end
  local number = tonumber(value)
  if number then return number + 0.0 end
  return type(value) == "string" and SPECIAL_NUMBERS[string.lower(value)] or nil
end

local function float(value)
  return to_number(value) or error("attempt to perform arithmetic on a " .. type(value) .. " value", 0)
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

local safe_math = pick(math, "acos asin atan cos deg exp huge pi rad sin sqrt tan")
for name, action in pairs(pick(math, "abs ceil floor log")) do
  safe_math[name] = function(number) return action(float(number)) + 0.0 end
end
for name, choose in pairs(pick(math, "min max")) do
  safe_math[name] = function(first, ...)
    local chosen, others = float(first), { ... }
    for index = 1, select("#", ...) do chosen = choose(chosen, float(others[index])) end
    return chosen
  end
end
function safe_math.modf(number) return math.modf(float(number)) end
function safe_math.fmod(number, divisor) return math.fmod(float(number), float(divisor)) end
safe_math.atan2, safe_math.mod = math.atan, safe_math.fmod
function safe_math.pow(base, exponent) return base ^ exponent end
function safe_math.log10(number) return math.log(number, 10) end
function safe_math.ldexp(number, exponent) return number * 2.0 ^ exponent end
function safe_math.randomseed(seed) math.randomseed(truncate(seed)) end
function safe_math.random(low, high)
  if high then return math.random(truncate(low), truncate(high)) + 0.0 end
  if low then return math.random(truncate(low)) + 0.0 end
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
for name, action in pairs(bit) do
  bit[name] = function(number, second, ...)
    local result = second and action(number, truncate(second), ...) or action(number)
    return name == "tohex" and result or result + 0.0
  end
end

-- Strings

local safe_string = pick(string, "char")
for name, action in pairs(pick(string, "byte len lower reverse sub upper")) do
  safe_string[name] = function(subject, first, last) return action(text(subject), truncate(first), truncate(last)) end
end
function safe_string.rep(part, times)
  if part == "" then return part end
  return string.rep(text(part), truncate(times))
end

local function find(subject, pattern, first, is_plain)
  subject, first = text(subject), truncate(first or 1)
  if first < 0 then first = string.len(subject) + first + 1 end
  return host.find(subject, text(pattern), math.max(first, 1), is_plain)
end
safe_string.find = find

-- Takes what `find` returned. Returns the captures, or the whole match if the pattern has none.
local function captures(subject, first, last, ...)
  if not first then return nil end
  if ... then return ... end
  return string.sub(text(subject), first, last)
end
function safe_string.match(subject, pattern, first) return captures(subject, find(subject, pattern, first)) end

-- Returns a function that returns the positions and captures of the next match.
local function matches(subject, pattern)
  local from = 1
  local function advance(first, last, ...)
    from = first and math.max(first, last) + 1 or math.huge
    return first, last, ...
  end
  return function()
    if from <= string.len(subject) + 1 then return advance(host.find(subject, pattern, from)) end
  end
end
function safe_string.gmatch(subject, pattern)
  -- Here, "^" is no anchor.
  local next_match = matches(text(subject), string.sub(pattern, 1, 1) == "^" and "%" .. pattern or text(pattern))
  return function() return captures(subject, next_match()) end
end

local function replacement(template, whole, ...)
  if type(template) == "table" then return template[...] end
  if type(template) == "function" then return template(...) end
  local values = { [0] = whole, ... }
  return (string.gsub(text(template), "%%(.)", function(code)
    return not tonumber(code) and code or values[tonumber(code)] or error("invalid capture index", 0)
  end))
end
function safe_string.gsub(subject, pattern, template, limit)
  subject, limit = tostring(text(subject)), truncate(limit) or math.huge
  if string.sub(pattern, 1, 1) == "^" then limit = math.min(limit, 1) end
  local next_match, parts, copied, count = matches(subject, text(pattern)), {}, 0, 0
  local function replace(first, last, ...)
    if not first then return false end
    local whole = string.sub(subject, first, last)
    parts[#parts + 1] = string.sub(subject, copied + 1, first - 1)
    parts[#parts + 1] = text(replacement(template, whole, captures(subject, first, last, ...))) or whole
    copied = last
    return true
  end
  while count < limit and replace(next_match()) do count = count + 1 end
  return table.concat(parts) .. string.sub(subject, copied + 1), count
end

function safe_string.format(template, ...)
  local values, index = table.pack(...), 0
  template = text(template)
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

local safe_table = {}
function safe_table.unpack(list, first, last) return unpack(list, truncate(first), truncate(last)) end
function safe_table.getn(list) return #list end
function safe_table.insert(list, position, ...)
  local last = #list
  if select("#", ...) == 0 then
    list[last + 1] = position
    return
  end
  position = truncate(position)
  for index = last, position, -1 do list[index + 1] = list[index] end
  list[position] = ...
end
function safe_table.remove(list, position)
  local last = #list
  position = truncate(position) or last
  if position < 1 or position > last then return end
  local removed = list[position]
  for index = position, last - 1 do list[index] = list[index + 1] end
  list[last] = nil
  return removed
end
function safe_table.concat(list, separator, first, last)
  local parts = {}
  for index = truncate(first) or 1, truncate(last) or #list do parts[#parts + 1] = text(list[index]) or false end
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
local redis = { LOG_DEBUG = 0, LOG_VERBOSE = 1, LOG_NOTICE = 2, LOG_WARNING = 3, log = host.log }
redis.REDIS_VERSION, redis.REDIS_VERSION_NUM = "7.2.4", 0x070204
function redis.sha1hex(value) return host.sha1hex(text(value)) end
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
local cjson = { decode = host.decode, null = host.null }
function cjson.encode(value) return host.encode(value, to_text) end

local globals = pick(_G, "assert error getmetatable ipairs next pairs rawequal rawget select type")
globals.tonumber, globals.tostring, globals.unpack = to_number, to_text, safe_table.unpack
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
globals.math, globals.string, globals.table = protect(safe_math), protect(safe_string), protect(safe_table)
globals.bit, globals.cjson, globals.redis = protect(bit), protect(cjson), protect(redis)
globals.server = globals.redis
setmetatable(globals, { __index = function(_, name)
  error("Script attempted to access nonexistent global variable '" .. tostring(name) .. "'", 2)
end })
local environment = protect(globals)
globals._G = environment

local string_metatable = getmetatable("")
string_metatable.__index, string_metatable.__metatable = safe_string, false
function string_metatable.__add(a, b) return float(a) + float(b) end
function string_metatable.__sub(a, b) return float(a) - float(b) end
function string_metatable.__mul(a, b) return float(a) * float(b) end
function string_metatable.__mod(a, b) return float(a) % float(b) end
function string_metatable.__unm(a) return -float(a) end

-- Runs a compiled script. Returns whether it succeeded, and its result or its error.
local function run(script, keys, arguments, commands, seed)
  run_command, right = commands, nil
  math.randomseed(seed)
  return caught(pcall(script, keys, arguments, join))
end

return environment, run
