"""Sends the same random commands to a real Redis and to mökv, and compares the replies."""

import random

import resp
from servers import SEEDS, ClusterTest

KEYS = ["a", "b", "c", "ab", "k:1", b"\xff\x00"]
NUMBERS = [0, 1, -1, 2, 7, -30, 2**63 - 1, -(2**63), "007", "+1", "x", "1.5", ""]
VALUES = [*NUMBERS, "hello world", b"\r\n\x00", " 1"]
# TTLs are far apart, so that no reply depends on how long the test takes.
SECONDS = [10_000, 20_000, 30_000]
SCRIPTS = [
    "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('del', KEYS[1]) else return 0 end",
    "local n = redis.call('incr', KEYS[1]); return {n > 1, redis.call('exists', KEYS[1], 'a'), nil, 1}",
    "redis.call('set', KEYS[1], #ARGV[1] * 4 / 2); return 'n' .. #ARGV[1] / 4 .. ':' .. 6 / 3 .. redis.call('get', KEYS[1])",
    "redis.call('set', KEYS[1], 'x'); redis.call('incr', KEYS[1]); redis.call('set', KEYS[1], 'unreached')",
    "return {redis.pcall('incrby', KEYS[1], ARGV[1]), redis.call('type', KEYS[1]), 3.99, true}",
    "return {cjson.encode({#ARGV[1] / 1, 'a/b', {k = false}}), cjson.decode('{\"a\": [1, 2.5]}').a, redis.sha1hex(ARGV[1])}",
    "return {string.format('%d %s %5.2f', 7 / 2, 8 / 2, 1 / 3), table.concat({1, 4 / 2, 'x'}, ','), tostring(2 ^ 40), unpack(KEYS)}",
    "local t = {3, 1, 2}; table.insert(t, 1, 9); table.sort(t); table.remove(t, 2); return {t, bit.band(-1, 255), bit.lshift(1, 31), bit.tohex(255, -4)}",
    "return {(('k:12'):match('(%d+)')), (string.gsub('a b c', '%s', '_')), select(2, pcall(error, 'x', 0)), redis.status_reply('FINE')}",
]
# Expressions whose results differ between Lua 5.1 and Lua 5.4.
EXPRESSIONS = r"""
math.min('10', '9', 11)
math.max('10', 9)
math.log(8, 2)
tonumber('17000000000') * 1000000000
'4611686018427387904' * '4'
math.floor(2 ^ 62) * 4
(4e9 * 2654435761 + 1) % 4294967296
0x7fffffffffffffff + 1
5 % 0 ~= 5 % 0
-'3'
cjson.decode('9007199254740993') * 4096
redis.call('incrby', 'x', 0) / 0 ~= 0
tonumber('inf')
tonumber('z', 36)
tonumber(10, 10)
tonumber('x')
string.len(10 / 2)
string.upper(5)
redis.sha1hex(10 / 2)
'\.\x41\65'
('a5'):find(10 / 2)
('ab'):gsub('.', {a = 10 / 2})
('ab'):gsub('.', function() return 4 / 2 end, 1)
unpack({1, 2, 3}, 1, 5 / 2)
('abc'):byte(-1)
('abc'):sub(2)
('a.b'):find('.', 1, true)
('abc'):find('c', -1)
(function(t) table.insert(t, '1', 9) return unpack(t) end)({1, 2})
bit.bxor(5, 1, 8) * 2 ^ 62
math.modf('2.5')
(('x'):rep(2000) .. ' '):match('^%s*(.-)%s*$'):len()
(('abcdefghijkl:'):rep(6)):match(('([^:]+):'):rep(5) .. '(.+)')
(function(h) for i = 1, 20 do h = (h * 2654435761 + i) % 4294967296 end return h end)(5381)
2 ^ 70 % 1000, -7 % 3, 7 % -3, 5.5 % 2, '7' % '4', 20 % (9 % 5) * 2, 9 % -2 ^ 2, 7 % #'abc', 1 + 8 % 5 % 2
bit.band(1.5, 3), bit.tobit(2.5), bit.tobit(-1.5), bit.tobit(2 ^ 60 + 4096), bit.lshift(1, 1.5), bit.band('7', 3)
bit.rol(-2, 4), bit.ror(5, 1), bit.rol(5, 0), bit.bswap(258), bit.arshift(-9, 1), bit.rshift(-9, 1), bit.bnot(0)
bit.tohex(255), bit.tohex(-2, -3), bit.lshift(3, 31)
math.ceil(-0.5), math.ceil(0.5), math.floor(-0.5), math.floor(1e300), math.ceil(0)
string.format('%q %d%% %s', 'a\n\0\1\r"\\b', 3.7, 1 / 3)
table.maxn({1, nil, 3, [7.5] = 1, x = 1}), redis.REDIS_VERSION_NUM > 0x070000, redis.set_repl(redis.REPL_ALL)
(function(n) for _ in pairs(redis) do n = n + 1 end return n > 10 end)(0)
(function(n) for i in ipairs(setmetatable({1, 2}, {__index = tostring})) do n = n + i end return n end)(0)
(function(t, n) for k, v in pairs(t) do t[k], n = nil, n + v end return n, next(t) end)({1, 2, x = 4, [true] = 8}, 0)
cjson.decode('1700000000.2888665') == 1700000000.2888665, cjson.decode(cjson.encode('\255\0/')), cjson.decode('007')
cjson.decode('"a\tb\\u00e9\\ud83d\\ude00\\n"'), cjson.decode('-Infinity'), cjson.encode(cjson.decode(' [1, {"a" : null}] '))
pcall(cjson.decode, '[1,]') or pcall(cjson.decode, '{"a":1} x') or pcall(cjson.decode, '"\\ud83d"') or pcall(cjson.decode, '')
tonumber('f3a1b2c3d4e5f607', 16), tonumber('0xff', 16), tonumber(('f'):rep(40), 16), tonumber('2', 2) or 0
tonumber('0xf3a1b2c3d4e5f607'), '0xffffffffffffffff' / 2, tonumber('Infinity'), string.format('%x %u', 2 ^ 63, 7)
select(2, xpcall(function() redis.call('incrby', 'x', 'y') end, function(failure) return failure.err end))
(pcall(string.format, '%s', false)), (pcall(math.random, 0)), redis.sha1hex(false), redis.log(redis.LOG_DEBUG, false)
(function() math.randomseed(42) return math.random(100), math.random(-5, 5), math.random() end)()
(function(h) for i = 1, 12 do h = h * ('abcdefghijkl'):byte(i) end return h end)(('ab'):len()), string.char(65.5, 66)
type(rawget(_G, 'cjson')), next(redis) ~= nil, #_G.KEYS, _VERSION
(function(c) local o = setmetatable({}, c) c.__index, c.x = c, 7 return o.x, getmetatable(o) == c end)({})
(function(o) return o .. 'b', 'a' .. o, o % 5, o + 6, o(8) end)(setmetatable({}, {__concat = rawequal, __mod = rawequal, __add = rawequal, __call = rawequal}))
(function(f) return setmetatable({}, {__concat = f}) .. 'b', setmetatable({}, {__mod = f}) % 5 end)(function(_, b) return b end)
#setmetatable({1}, {__len = tostring}), tostring(setmetatable({}, {__tostring = type})), getmetatable(setmetatable({}, {__metatable = 3}))
(function(m) local a, b = setmetatable({1}, m), setmetatable({2}, m) return a < b, b <= a, a == b end)({__lt = function(a, b) return a[1] < b[1] end, __eq = function() return 1 end})
(function(log) setmetatable({}, {__newindex = log}).x = 1 return log.x end)({})
math.ldexp(1, 2.5), pairs({})({9}), redis.status_reply(5).err, tonumber('-nan') ~= nil, (pcall(redis.sha1hex))
""".strip().splitlines()
PATTERN_PARTS = [
    "a",
    "b",
    ".",
    "%a",
    "%D",
    "%s",
    "[ab]",
    "[^,]",
    "[a-c%d]",
    "%(",
    ",",
    "%b()",
    "%f[%w]",
    "()",
    "(a*)",
    "(.-)",
    "(%w)%1",
]
MATCHING = """
local text, pattern, found = ARGV[1], ARGV[2], {}
for first in text:gmatch(pattern) do found[#found + 1] = first end
return {{text:find(pattern)}, {text:match(pattern, 2)}, found, {text:gsub(pattern, '<%0%1%%>')}}
"""


def any_command(rng):
    def key():
        return rng.choice(KEYS)

    def some(words, most):
        return [word for _ in range(rng.randint(0, most)) for word in rng.choice(words)]

    value, number, seconds = rng.choice(VALUES), rng.choice(NUMBERS), rng.choice([*SECONDS, *SECONDS, 0, -1, "x"])
    times = [["EX", seconds], ["PX", 10_000_000], ["EXAT", 1], ["PXAT"], ["nonsense"]]
    # Odd TTLs never equal the one that a key has, so GT and LT do not depend on the time.
    compared = rng.choice([[5_000, "GT"], [5_000, "GT", "XX"], [40_000, "LT"], [-5, "LT"], [1, "NX", "GT"], [1, "no"]])
    return rng.choice(
        [
            [rng.choice(["GET", "get", "STRLEN", "TYPE", "TTL", "PERSIST", "GETDEL", "INCR", "DECR"]), key()],
            [rng.choice(["MGET", "EXISTS", "DEL", "UNLINK", "TOUCH"]), *some([[key()], [key()]], 3)],
            [rng.choice(["SETNX", "GETSET", "APPEND", "SET"]), key(), value],
            ["SET", key(), value, *some([["NX"], ["XX"], ["GET"], ["KEEPTTL"], *times[:3], times[4]], 3)],
            ["GETEX", key(), *some([["PERSIST"], *times], 1)],
            ["SETEX", key(), seconds, value],
            [rng.choice(["MSET", "MSETNX"]), key(), value, *some([[key(), 1], [key()]], 2)],
            [rng.choice(["INCRBY", "DECRBY"]), key(), number],
            ["INCRBYFLOAT", "float", rng.choice(["0.5", "-1.25", "3", "1e2", "x", "inf"])],
            ["GETRANGE", key(), rng.randint(-6, 6), rng.randint(-6, 6)],
            ["SETRANGE", key(), rng.randint(-1, 6), value],
            ["EXPIRE", key(), seconds, *some([["NX"], ["XX"]], 1)],
            ["EXPIRE", key(), *compared],
            ["PEXPIREAT", key(), 1],
            [rng.choice(["RENAME", "RENAMENX", "COPY"]), key(), key()],
            ["COPY", key(), key(), "REPLACE"],
            ["EVAL", rng.choice(SCRIPTS), 1, key(), rng.choice([1, 7, "x"])],
            [rng.choice(["PING", "ECHO", "GET"]), *some([[value or "a"]], 2)],
        ]
    )


def any_pipeline(rng):
    commands = [any_command(rng) for _ in range(rng.choice([1, 1, 3, 10]))]
    match rng.randrange(12):
        case 0 | 1:
            return [["MULTI"], *commands, [rng.choice(["EXEC", "EXEC", "DISCARD"])]]
        case 2:
            # Redis notices a write that is undone before the commit, and mökv does not. So use a write that stays.
            meddle = rng.choice([["SET", "watched", rng.random()], ["GET", "watched"], ["UNWATCH"]])
            return [["WATCH", "watched"], meddle, ["MULTI"], *commands, ["EXEC"], ["UNWATCH"]]
        case 3:
            # Redis counts an expired key until something reads it.
            return [*commands, ["MGET", *KEYS], ["KEYS", rng.choice(["*", "a*", "?", "[ab]*", "k:[^2]"])], ["DBSIZE"]]
    return commands


def comparable(command, reply):
    """Leaves out what may differ: the order of keys, the last seconds of a TTL, and where a script failed."""
    if isinstance(reply, resp.Error):
        return reply.text.partition(" script: ")[0]
    if command[0] == "KEYS":
        return sorted(reply)
    if command[0] == "TTL" and isinstance(reply, int) and reply > 0:
        return round(reply, -3)
    return reply


class Agreement(ClusterTest):
    def test_replies_are_those_of_redis(self):
        redis_address = self.start_redis()
        for seed in SEEDS:
            rng, servers = random.Random(seed), [self.connect(redis_address), self.connect()]
            for server in servers:
                server.pipeline([["HELLO", 2 + seed % 2], ["FLUSHALL"], ["SELECT", seed % 3]])
            for _ in range(400):
                commands = any_pipeline(rng)
                of_redis, of_mokv = (self.replies(server, commands) for server in servers)
                self.assertEqual(of_mokv, of_redis, f"{commands}\nagain: MOKV_REDIS_SEEDS={seed}..{seed + 1}")

    def test_scripts_give_the_results_of_lua_5_1(self):
        servers, rng = [self.connect(self.start_redis()), self.connect()], random.Random(SEEDS.start)
        as_texts = "local all = {%s} for n = 1, #all do all[n] = tostring(all[n]) end return all"
        calls = [[as_texts % expression, 0] for expression in EXPRESSIONS]
        for _ in range(500):
            parts = [
                rng.choice(PATTERN_PARTS) + rng.choice(["", "", "*", "+", "-", "?"]) for _ in range(rng.randint(0, 3))
            ]
            pattern = rng.choice(["", "", "^"]) + "".join(parts) + rng.choice(["", "", "$"])
            calls.append([MATCHING, 0, "".join(rng.choices("aab1 ,()", k=rng.randint(0, 8))), pattern])
        for call in calls:
            of_redis, of_mokv = (server("EVAL", *call) for server in servers)
            if not (call[0] == MATCHING and isinstance(of_redis, resp.Error)):
                self.assertEqual(of_mokv, of_redis, call)

    def replies(self, server, commands):
        replies = server.pipeline(commands)
        queued = [command for command, reply in zip(commands, replies, strict=True) if reply == "QUEUED"]
        return [
            list(map(comparable, queued, reply))
            if command == ["EXEC"] and isinstance(reply, list)
            else comparable(command, reply)
            for command, reply in zip(commands, replies, strict=True)
        ]
