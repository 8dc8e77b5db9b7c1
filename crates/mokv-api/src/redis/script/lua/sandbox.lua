-- Builds the environment of scripts. It has three jobs:
--
-- 1. Scripts reach only the functions listed here, and cannot change them for later scripts.
-- 2. The meter can stop every script. It sees only Lua instructions, so library functions that could run for long are
--    written in Lua here, or in Rust.
-- 3. Scripts written for Lua 5.1 keep working, where every number is a float and a whole number has no ".0".

local host = ...
local error, next, pcall, rawequal, rawget, rawset = error, next, pcall, rawequal, rawget, rawset
local select, setmetatable, tonumber, tostring, type = select, setmetatable, tonumber, tostring, type
local format, math_type, tointeger, unpack = string.format, math.type, math.tointeger, table.unpack

local function pick(library, names)
  local picked = {}
  for name in names:gmatch("%S+") do picked[name] = library[name] end
  return picked
end

-- For each table that scripts must not change, the table that has its fields.
local read_only = {}
local function refuse_write() error("Attempt to modify a readonly table", 2) end
local function protect(library)
  local proxy = setmetatable({}, { __index = library, __newindex = refuse_write, __metatable = false })
  read_only[proxy] = library
  return proxy
end

-- Numbers

local SPECIAL_NUMBERS = { nan = math.abs(0 / 0), ["-nan"] = -math.abs(0 / 0) }
for _, name in ipairs({ "inf", "infinity" }) do
  SPECIAL_NUMBERS[name], SPECIAL_NUMBERS["+" .. name], SPECIAL_NUMBERS["-" .. name] = math.huge, math.huge, -math.huge
end

local function text(value)
  if math_type(value) == "float" then return format("%.14g", value) end
  return value
end

local function to_number(value, base)
  if base and tonumber(base) ~= 10 then return host.parse_unsigned(text(value), base) end
  local number = tonumber(value)
  if not number then return type(value) == "string" and SPECIAL_NUMBERS[string.lower(value)] or nil end
  if math_type(number) == "float" then return number end
  -- A hexadecimal integer would wrap around at 2^63. With an exponent, it is read as a float.
  local hexadecimal = type(value) == "string" and string.match(value, "^%s*([-+]?0[xX]%x+)")
  return hexadecimal and tonumber(hexadecimal .. "p0") or number + 0.0
end

local function float(value)
  return to_number(value) or error("attempt to perform arithmetic on a " .. type(value) .. " value", 0)
end

local function truncate(value)
  local number = tonumber(value)
  if math_type(number) ~= "float" then return number or value end
  return tointeger(number >= 0 and number // 1 or -(-number // 1)) or number
end

-- Metatables and operators
--
-- Lua never sees the metatable of a script, because it would call `__gc` and `__close` where the meter cannot stop
-- them. The table gets the metatable `forwarding` instead, which calls only the metamethods that Lua 5.1 has.

local metatables, forwarding = {}, {}

local function metamethod(value, name)
  local metatable = metatables[value]
  return metatable and rawget(metatable, name)
end

local function get_metatable(value) return metamethod(value, "__metatable") or metatables[value] end

local function set_metatable(target, metatable)
  if metatable ~= nil and type(metatable) ~= "table" then error("a metatable must be a table or nil", 2) end
  if metamethod(target, "__metatable") ~= nil then error("cannot change a protected metatable", 2) end
  setmetatable(target, metatable and forwarding)
  metatables[target] = metatable
  return target
end

function forwarding.__index(target, key)
  local handler = metamethod(target, "__index")
  if type(handler) == "function" then return handler(target, key) end
  if handler ~= nil then return handler[key] end
end

function forwarding.__newindex(target, key, value)
  local handler = metamethod(target, "__newindex")
  if handler == nil then return rawset(target, key, value) end
  if type(handler) == "function" then return handler(target, key, value) end
  handler[key] = value
end

function forwarding.__eq(a, b)
  local handler = metamethod(a, "__eq")
  return handler and rawequal(handler, metamethod(b, "__eq")) and handler(a, b)
end

function forwarding.__le(a, b)
  local handler = metamethod(a, "__le")
  if handler then return handler(a, b) end
  return not (b < a)
end

function forwarding.__tostring(value)
  local handler = metamethod(value, "__tostring")
  return handler and handler(value) or format("table: %p", value)
end

for name in ("__add __sub __mul __div __pow __unm __lt __call"):gmatch("%S+") do
  forwarding[name] = function(a, ...)
    local handler = metamethod(a, name) or name ~= "__call" and metamethod(..., name)
    if not handler then error("the table has no metamethod " .. name, 2) end
    return handler(a, ...)
  end
end

-- `source.rs` rewrites `a .. b` to `a .. operand .. b`, and `a % b` to `a % operand ^ b`. Lua evaluates both from the
-- right. The first metamethod saves `b` in `right`, and the second one computes the result.
local operand, right = {}, nil
read_only[operand] = {}

local function save_right(_, value)
  right = value
  return operand
end

local function joinable(value)
  local kind = type(value)
  if kind ~= "string" and kind ~= "number" then error("attempt to concatenate a " .. kind .. " value", 3) end
  return text(value)
end

function forwarding.__concat(a, b)
  if rawequal(a, operand) then return save_right(a, b) end
  local handler = (metatables[a] or metatables[right]) and (metamethod(a, "__concat") or metamethod(right, "__concat"))
  if handler then return handler(a, right) end
  return joinable(a) .. joinable(right)
end

function forwarding.__mod(a)
  local b = right
  if not (math_type(a) and math_type(b)) then
    local handler = metamethod(a, "__mod") or metamethod(b, "__mod")
    if handler then return handler(a, b) end
    a, b = float(a), float(b)
  end
  return a - a / b // 1 * b
end

setmetatable(operand, {
  __metatable = false, __concat = forwarding.__concat, __mod = forwarding.__mod, __pow = save_right,
})

-- Libraries for numbers

local safe_math = pick(math, "acos asin atan cos deg exp huge pi rad sin sqrt tan")
for name, action in pairs(pick(math, "abs log")) do
  safe_math[name] = function(number) return action(float(number)) end
end
function safe_math.floor(number) return float(number) // 1 end
function safe_math.ceil(number) return -(-float(number) // 1) end
for name, choose in pairs(pick(math, "min max")) do
  safe_math[name] = function(first, ...)
    local chosen, others = float(first), { ... }
    for index = 1, select("#", ...) do chosen = choose(chosen, float(others[index])) end
    return chosen
  end
end
function safe_math.modf(number) return math.modf(float(number)) end
function safe_math.fmod(a, b) return math.fmod(float(a), float(b)) end
safe_math.atan2, safe_math.mod = math.atan, safe_math.fmod
function safe_math.pow(base, exponent) return base ^ exponent end
function safe_math.log10(number) return math.log(number, 10) end
function safe_math.ldexp(number, exponent) return number * 2.0 ^ truncate(exponent) end

-- This is the generator of Redis, `lrand48`, so that a script that sets a seed gets the same numbers.
local random_state
function safe_math.randomseed(seed) random_state = (truncate(seed) & 0xffffffff) << 16 | 0x330e end
function safe_math.random(low, high)
  random_state = (random_state * 0x5deece66d + 0xb) & 0xffffffffffff
  local fraction = (random_state >> 17) % 0x7fffffff / 0x7fffffff
  if not low then return fraction end
  if high then low, high = truncate(low), truncate(high) else low, high = 1, truncate(low) end
  if high < low then error("bad argument to 'random' (interval is empty)", 2) end
  return fraction * (high - low + 1) // 1 + low
end

-- Rounds to a signed 32-bit integer as Redis does: the addition moves it into the low bytes of the float.
local function tobit(number) return (string.unpack("<i4", string.pack("<d", float(number) + 0x1.8p52))) end
local function unsigned(number) return tobit(number) & 0xffffffff end
local function fold(combine)
  return function(first, ...)
    local result, others = tobit(first), { ... }
    for index = 1, select("#", ...) do result = combine(result, tobit(others[index])) end
    return result
  end
end
local function shift(move)
  return function(number, places) return move(unsigned(number), tobit(places) & 31) end
end
local bit = {
  tobit = tobit,
  band = fold(function(a, b) return a & b end),
  bor = fold(function(a, b) return a | b end),
  bxor = fold(function(a, b) return a ~ b end),
  bnot = function(number) return ~tobit(number) end,
  bswap = function(number) return string.unpack(">i4", string.pack("<i4", tobit(number))) end,
  lshift = shift(function(bits, places) return bits << places end),
  rshift = shift(function(bits, places) return bits >> places end),
  arshift = shift(function(bits, places) return tobit(bits) // (1 << places) end),
  rol = shift(function(bits, places) return bits << places | bits >> 32 - places end),
  ror = shift(function(bits, places) return bits >> places | bits << 32 - places end),
}
for name, action in pairs(bit) do
  bit[name] = function(...) return tobit(action(...) & 0xffffffff) + 0.0 end
end
function bit.tohex(number, digits)
  digits = tobit(digits or 8)
  return string.sub(format(digits < 0 and "%08X" or "%08x", unsigned(number)), 9 - math.min(math.abs(digits), 8))
end

-- Strings

local safe_string = {}
for name, action in pairs(pick(string, "lower reverse sub upper")) do
  safe_string[name] = function(subject, first, last) return action(text(subject), truncate(first), truncate(last)) end
end
function safe_string.len(subject) return string.len(text(subject)) + 0.0 end

-- Applies `convert` to each of the remaining arguments.
local function map(convert, ...)
  local count = select("#", ...)
  if count == 1 then return convert(...) end
  local values = { ... }
  for index = 1, count do values[index] = convert(values[index]) end
  return unpack(values, 1, count)
end
function safe_string.byte(subject, first, last)
  return map(to_number, string.byte(text(subject), truncate(first), truncate(last)))
end
function safe_string.char(...) return string.char(map(truncate, ...)) end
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

local QUOTED = { ['"'] = '\\"', ["\\"] = "\\\\", ["\n"] = "\\\n", ["\r"] = "\\r", ["\0"] = "\\000" }

function safe_string.format(template, ...)
  local values, index = table.pack(...), 0
  template = string.gsub(text(template), "%%[-+ #%d.]*(.?)", function(conversion)
    if conversion ~= "%" then index = index + 1 end
    if conversion == "s" then
      values[index] = text(values[index])
      if type(values[index]) ~= "string" and type(values[index]) ~= "number" then
        error("bad argument to 'format' (string expected, got " .. type(values[index]) .. ")", 0)
      end
    elseif conversion == "q" then
      values[index] = '"' .. safe_string.gsub(values[index], '["\\\n\r\0]', QUOTED) .. '"'
      return "%s"
    elseif string.find("cdiouxX", conversion, 1, true) then
      local number = truncate(values[index])
      local is_unsigned = conversion ~= "d" and conversion ~= "i" and math_type(number) and number >= 2 ^ 63
      values[index] = is_unsigned and number - 2 ^ 64 or number
    end
  end)
  return format(template, unpack(values, 1, values.n))
end

-- Tables

local safe_table = {}
function safe_table.unpack(list, first, last) return unpack(list, truncate(first), truncate(last)) end
function safe_table.getn(list) return #list end
function safe_table.maxn(list)
  local last = 0
  for key in next, list do
    if type(key) == "number" and key > last then last = key end
  end
  return last + 0.0
end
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

-- Orders numbers first, then strings, and then other keys.
local KEY_RANKS = { number = 1, string = 2 }
local function is_key_less(a, b)
  local rank, other_rank = KEY_RANKS[type(a)] or 3, KEY_RANKS[type(b)] or 3
  if rank == other_rank then return rank < 3 and a < b end
  return rank < other_rank
end

-- Iterates in sorted order. The order of Lua 5.4 differs between processes, which would break scripts that hash the
-- result. In Redis, the order is fixed.
local function sorted_pairs(subject)
  local fields, keys, count, is_array = read_only[subject] or subject, {}, 0, true
  for key in next, fields do
    count = count + 1
    keys[count], is_array = key, is_array and key == count
  end
  if not is_array then table.sort(keys, is_key_less) end
  local index = 0
  return function(other, last_key)
    -- Scripts may use this function on another table, because in Lua 5.1 it is `next`.
    if other and not rawequal(other, subject) then return next(other, last_key) end
    while index < count do
      index = index + 1
      local key = keys[index]
      local value = rawget(fields, key)
      if value ~= nil then return math_type(key) and key + 0.0 or key, value end
    end
  end, subject, nil
end

local function next_element(list, index)
  local value = rawget(list, index + 1)
  if value ~= nil then return index + 1.0, value end
end

-- Unlike `ipairs` of Lua 5.4, this ignores `__index`, and counts in floats.
local function raw_ipairs(list) return next_element, list, 0.0 end

-- Errors

-- Passes on what `pcall` returned, unless the script must stop. `handler` converts an error.
local function caught(handler, succeeded, ...)
  if succeeded then return true, ... end
  local failure = ...
  host.check(failure)
  if type(failure) == "userdata" then failure = host.message(failure) end
  return false, (handler(failure))
end

-- As in Redis, `pcall` turns the error of a command into a string.
local function error_text(failure) return type(failure) == "table" and rawget(failure, "err") or failure end

-- Redis

local run_command
local redis = { LOG_DEBUG = 0, LOG_VERBOSE = 1, LOG_NOTICE = 2, LOG_WARNING = 3 }
redis.REDIS_VERSION, redis.REDIS_VERSION_NUM = host.version, 0
for part in host.version:gmatch("%d+") do redis.REDIS_VERSION_NUM = redis.REDIS_VERSION_NUM * 256.0 + part end
-- Redis treats every value but a string or a number as an empty string here.
local function text_or_empty(value) return (type(value) == "string" or math_type(value)) and text(value) or "" end
function redis.sha1hex(...)
  if select("#", ...) ~= 1 then error("wrong number of arguments", 2) end
  return host.sha1hex(text_or_empty(...))
end
function redis.log(_, ...) host.log(table.concat({ map(text_or_empty, ...) }, " ")) end
function redis.pcall(...) return run_command(...) end
function redis.call(...)
  local reply = run_command(...)
  if type(reply) == "table" and reply.err then error(reply) end
  return reply
end
function redis.status_reply(message)
  return type(message) == "string" and { ok = message } or { err = "ERR wrong number or type of arguments" }
end
function redis.error_reply(message)
  if string.sub(message, 1, 1) == "-" then message = string.sub(message, 2) end
  return { err = string.find(message, " ", 1, true) and message or "ERR " .. message }
end
function redis.replicate_commands() return true end
redis.REPL_NONE, redis.REPL_AOF, redis.REPL_SLAVE, redis.REPL_REPLICA, redis.REPL_ALL = 0, 1, 2, 2, 3
function redis.set_repl(targets)
  if targets ~= redis.REPL_ALL then error("mökv replicates every write: use redis.REPL_ALL", 2) end
end
function redis.setresp(version)
  if version ~= 2 then error("scripts get replies in RESP2 only", 2) end
end

local function to_text(value) return tostring(text(value)) end
local cjson = { decode = host.decode, null = host.null }
function cjson.encode(value) return host.encode(value, to_text, sorted_pairs) end

local globals = pick(_G, "assert error rawequal select type")
globals.tonumber, globals.tostring, globals.unpack = to_number, to_text, safe_table.unpack
globals.pairs, globals.ipairs, globals._VERSION = sorted_pairs, raw_ipairs, "Lua 5.1"
globals.getmetatable, globals.setmetatable = get_metatable, set_metatable
function globals.pcall(...) return caught(error_text, pcall(...)) end
function globals.xpcall(action, handler, ...) return caught(handler, pcall(action, ...)) end
function globals.next(target, key)
  return next(read_only[target] or target, math_type(key) and tointeger(key) or key)
end
function globals.rawget(target, key) return rawget(read_only[target] or target, key) end
function globals.rawset(target, key, value)
  if read_only[target] then refuse_write() end
  return rawset(target, key, value)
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
function string_metatable.__unm(a) return -float(a) end
function string_metatable.__div(a, b) return float(a) / float(b) end
function string_metatable.__pow(a, b) return float(a) ^ float(b) end
string_metatable.__mod = forwarding.__mod

-- Runs a compiled script. Returns whether it succeeded, and its result or its error.
local function run(script, keys, arguments, commands, seed)
  metatables, right = {}, nil
  run_command, random_state, globals.KEYS, globals.ARGV = commands, seed, keys, arguments
  return caught(error_text, pcall(script, environment, keys, arguments, operand))
end

return run
