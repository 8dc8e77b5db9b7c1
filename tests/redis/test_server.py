"""Tests what mökv does differently from Redis: limits, scripts that misbehave, access, and the import."""

import contextlib
import functools
import json
import os
import select
import signal
import socket
import threading
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor

import redis
import resp
from harness import reserve_ports, wait_for
from servers import MOKV, ClusterTest


class Server(ClusterTest):
    settings = ()

    def metrics(self):
        with urllib.request.urlopen(f"http://{self.nodes[0]['metrics_addr']}/metrics") as page:
            return page.read().decode()

    @contextlib.contextmanager
    def repeating(self, *command):
        """Repeats a command on another connection until the block ends. Yields the list of its replies."""
        call, replies, ended = self.connect(), [], threading.Event()

        def repeat():
            with contextlib.suppress(OSError):
                while not ended.is_set():
                    replies.append(call(*command))

        thread = threading.Thread(target=repeat)
        thread.start()
        try:
            yield replies
        finally:
            ended.set()
            call.socket.shutdown(socket.SHUT_RDWR)
            thread.join()

    def test_keys_are_shared_with_the_other_apis(self):
        call = self.connect()
        self.mokv("set", "shared", "41", "--ttl", "1h")
        self.assertEqual([call("INCR", "shared"), round(call("TTL", "shared"), -2)], [42, 3600])
        self.assertEqual(self.mokv("get", "shared").strip(), "42")
        self.assertEqual(call("SET", "brief", 1, "PX", 1), "OK")
        wait_for("the key to expire", lambda: call("GET", "brief") is None)

    def test_a_ttl_that_is_written_back_keeps_the_lease(self):
        call, lease = self.connect(), self.mokv("lease", "grant", "1h").strip()
        scripts = {
            "leased/px": "redis.call('set', KEYS[1], 2, 'px', redis.call('pttl', KEYS[1]))",
            "leased/seconds": "redis.call('expire', KEYS[1], redis.call('ttl', KEYS[1]))",
            "leased/at": "redis.call('expireat', KEYS[1], redis.call('expiretime', KEYS[1]))",
            "leased/floor": "redis.call('expire', KEYS[1], math.floor(redis.call('pttl', KEYS[1]) / 1000))",
            "leased/detached": "redis.call('pexpire', KEYS[1], redis.call('pttl', KEYS[1]) - 1000)",
        }
        for key, script in scripts.items():
            self.mokv("set", key, "1", "--lease", lease)
            self.assertIsNone(call("EVAL", script, 1, key))
        self.assertEqual(call("MGET", *scripts), [b"2", b"1", b"1", b"1", b"1"])
        wait_for("the TTL to count down", lambda: 0 < call("PTTL", "leased/px") < 3_600_000)
        self.mokv("lease", "revoke", lease)
        self.assertEqual(call("KEYS", "leased/*"), [b"leased/detached"])

    def test_a_new_ttl_in_a_transaction_detaches_the_lease(self):
        call, lease = self.connect(), self.mokv("lease", "grant", "1h").strip()
        self.mokv("set", "taken", "1", "--lease", lease)
        call.pipeline([["MULTI"], ["TTL", "taken"], ["SET", "taken", 2, "EX", call("TTL", "taken")], ["EXEC"]])
        self.mokv("lease", "revoke", lease)
        self.assertEqual(call("GET", "taken"), b"2")

    def test_an_end_that_is_rounded_up_stays_absolute(self):
        call, end = self.connect(), int(time.time() + 3600) * 1000
        call("SET", "rounded", 1, "PXAT", end)
        call("EVAL", "redis.call('expire', 'rounded', math.ceil(redis.call('pttl', 'rounded') / 1000))", 0)
        exported = json.loads(self.mokv("export", "--prefix", "rounded").splitlines()[0])
        self.assertIn(exported.get("expires_at_ms"), range(end, end + 1000))

    def test_undo_ages_a_ttl_from_before_versions_were_kept(self):
        call, end = self.connect(), int(time.time() + 3) * 1000
        call.pipeline([["SET", "aged/token", 1, "PXAT", end], ["SET", "timer", 1, "PXAT", end + 1000]])
        self.mokv("prefix", "set", "aged/", "--keep-versions", "5")
        call("DEL", "aged/token")
        wait_for("the token's end to pass", lambda: not call("EXISTS", "timer"))
        self.assertIn("has ended", self.mokv("undo", "aged/token", code=5))

    def test_refusals_say_why_and_change_nothing(self):
        call = self.connect()
        call("SET", "kept", 1)
        for command, pattern in [
            (["LPUSH", "list", 1], "^ERR unknown command 'LPUSH': mökv has strings only"),
            (["SUBSCRIBE", "news"], "no pub/sub"),
            (["FLUSHDB"], "redis-flush-all"),
            (["FLUSHALL"], "redis-flush-all"),
            (["MSET", "kept", 2, "", 1], "must not be empty"),
            (["SET", "kept", b"x" * (5 << 20)], "max-request-bytes"),
            (["SETRANGE", "kept", 1 << 40, "x"], "max-value-bytes"),
            (["MGET", "kept", *range(10_000)], "10000 keys"),
            (["EVAL", "for n = 0, 1e4 do redis.call('del', 'kept', n) end", 0], "10000 keys"),
            (["SCAN", 12345], "invalid cursor"),
            (["AUTH", "secret"], "requires a TLS connection"),
        ]:
            self.assert_error(call(*command), pattern)
        self.assertEqual(call("GET", "kept"), b"1")
        self.assertIn('mokv_redis_commands_total{command="flushdb"} 1\n', self.metrics())

    def test_a_request_of_a_browser_runs_no_command(self):
        browser = self.connect()
        browser.socket.sendall(b"POST / HTTP/1.1\r\nHost: localhost\r\n\r\nSET forged 1\r\n")
        self.assertEqual([browser.input.read(), self.connect()("GET", "forged")], [b"", None])

    def test_a_full_prefix_refuses_only_its_own_writes(self):
        self.mokv("prefix", "set", "full/", "--max-keys", "1")
        replies = self.connect().pipeline([["SET", key, 1] for key in ["full/1", "free/1", "full/2", "free/2"]])
        self.assert_error(replies.pop(2), "^OOM the prefix")
        self.assertEqual(replies, ["OK"] * 3)

    def test_watch_notices_a_key_that_came_and_went(self):
        call, other = self.connect(), self.connect(self.nodes[1]["redis_addr"])
        self.assertEqual([call("WATCH", "ghost"), other("SET", "ghost", 1), other("DEL", "ghost")], ["OK", "OK", 1])
        self.assertEqual(call.pipeline([["MULTI"], ["SET", "ghost", 2], ["EXEC"], ["GET", "ghost"]])[2:], [None, None])

    def test_watch_of_many_keys_notices_a_change_of_any(self):
        call, other, keys = self.connect(), self.connect(), [f"watched/{n}" for n in range(1000)]
        for key, reply in [(keys[0], None), (keys[256], None), (keys[-1], None), ("watched/not", ["OK"])]:
            self.assertEqual([call("WATCH", *keys), other("SET", key, 1)], ["OK", "OK"])
            self.assertEqual(call.pipeline([["MULTI"], ["SET", "watcher", 1], ["EXEC"]])[2], reply)

    def test_exec_aborts_after_a_watch_that_was_too_large_to_read(self):
        call, transaction = self.connect(), [["MULTI"], ["SET", "unguarded", 1], ["EXEC"]]
        for name, reply in [("MGET", ["OK"]), ("WATCH", None)]:
            replies = call.pipeline([[name, "unguarded", b"k" * (5 << 20)], *transaction])
            self.assertIn("max-request-bytes", str(replies[0]))
            self.assertEqual(replies[3], reply)

    def test_small_reads_overtake_large_ones(self):
        small, large = self.connect(), [self.connect() for _ in range(200)]
        self.assertEqual(small("SET", "o9998", 1), "OK")
        words, values = ["MGET", *(f"o{n}" for n in range(9999))], [None] * 9998 + [b"1"]
        transaction = resp.encode("MULTI") + resp.encode(*words) + resp.encode("EXEC")
        for name, request, replies in [
            ("alone", resp.encode(*words), [values]),
            ("in a transaction", transaction, ["OK", "QUEUED", [values]]),
            ("in many commands", resp.encode("MGET", *words[-200:]) * 25, [values[-200:]] * 25),
        ]:
            with self.subTest(name):
                for call in large:
                    call.socket.sendall(request)
                for _ in range(10):
                    self.assertEqual(small("GET", "o9998"), b"1")
                    # A long word does not make a command large. A script that renews a lock has one.
                    self.assertIsNone(small("GET", "long" * 250))
                readable, _, _ = select.select([call.socket for call in large], [], [], 0)
                answered = sum(b"*" in client.recv(100, socket.MSG_PEEK) for client in readable)
                for call in large:
                    self.assertEqual([call.reply() for _ in replies], replies)
                self.assertLess(answered, len(large) * 3 // 4)

    def test_a_pipeline_that_is_sent_whole_before_any_reply_is_read(self):
        call, value = self.connect(), b"v" * 1000
        commands = [command for n in range(10_000) for command in (["SET", f"bulk/{n}", value], ["GET", f"bulk/{n}"])]
        self.assertEqual(call.pipeline(commands), ["OK", value] * 10_000)
        cursor, found = 0, []
        while cursor != b"0":
            cursor, keys = call("SCAN", cursor, "MATCH", "bulk/*0", "COUNT", 700)
            found += keys
        self.assertEqual(sorted(found), sorted(b"bulk/%d" % n for n in range(0, 10_000, 10)))
        self.assertEqual(len(call("SCAN", 0, "MATCH", "bulk/*")[1]), 250)

    def test_requests_that_stop_halfway_delay_no_large_write(self):
        for _ in range(300):
            self.connect().socket.sendall(resp.encode("SET", "half", b"x" * 100_000)[:50_000])
        self.assertEqual(self.connect()("SET", "whole", b"x" * 100_000), "OK")
        self.assertIn('mokv_client_memory_waiters{part="requests"} 0\n', self.metrics())

    def test_a_script_that_never_ends_is_undone_while_others_are_served(self):
        loop = "local function loop() while true do end end"
        bodies = [
            "while true do pcall(function() while true do end end) end",
            "local t = {} while true do xpcall(function() t[#t + 1] = ('x'):rep(1e6) end, type) end",
            "local a = ('\\0'):rep(6e5) local b = a .. 'x' while true do local _ = a < b end",
            "return ('a'):rep(1e5):find('.-.-.-.-b')",
            "local t = {} for _ = 1, 90 do t = {t, t} end return t",
            "local t = {} for _ = 1, 90 do t = {t, t} end return cjson.encode(t)",
            "table.insert({}, -1e18, 0)",
            f"{loop} pcall(function() local _ <close> = setmetatable({{}}, {{__close = loop}}) loop() end) loop()",
            f"{loop} pcall(function() for _ in loop, 1, 1, setmetatable({{}}, {{__close = loop}}) do end end) loop()",
            "while true do setmetatable({}, {__gc = function() while true do end end}) end",
        ]
        with self.repeating("EVAL", "return redis.call('incr', 'served')", 0) as counts:
            replies = [self.connect()("EVAL", f"redis.call('set', 'undone', 1) {body}", 0) for body in bodies]
        for reply in replies:
            self.assert_error(reply, "the script was stopped, and nothing was written")
        self.assertEqual(counts, list(range(1, len(counts) + 1)))
        self.assertIsNone(self.connect()("GET", "undone"))

    def test_a_slow_script_does_not_wait_for_one_that_keeps_being_stopped(self):
        call, looping = self.connect(), ["EVAL", "while true do end", 0]
        self.assert_error(call(*looping), "the script was stopped")
        with contextlib.ExitStack() as clients:
            for _ in range(20):
                clients.enter_context(self.repeating(*looping))
            replies = [call("EVAL", "for _ = 1, 2e5 do end return redis.call('incr', 'slow')", 0) for _ in range(5)]
        self.assertEqual(replies, [1, 2, 3, 4, 5])

    def test_a_slow_script_commits_on_a_key_that_others_keep_writing(self):
        call, loops = self.connect(), 1e5
        script = "local n = redis.call('incr', KEYS[1]) for _ = 1, tonumber(ARGV[1]) do end return n"

        def commits():
            # Aim at 0.4 s on this machine, which is longer than the leader keeps a key free for a quick script.
            nonlocal loops
            began = time.monotonic()
            call("EVAL", script, 1, "cold", loops)
            seconds = time.monotonic() - began
            loops *= 0.4 / seconds
            return seconds > 0.3 and isinstance(call("EVAL", script, 1, "hot", loops), int)

        with self.repeating("INCR", "hot"):
            wait_for("the script to commit", commits)

    def test_tables_have_the_same_order_on_every_node(self):
        script = """local t, keys = {9, z = 1, b = 2, [0.5] = 3, a = 4, m = 5}, {}
            for key in pairs(t) do keys[#keys + 1] = key end
            return table.concat(keys, ' ') .. cjson.encode(t)"""
        self.assertEqual(self.connect()("EVAL", script, 0), b'0.5 1 a b m z{"0.5":3,"1":9,"a":4,"b":2,"m":5,"z":1}')

    def test_a_script_that_needs_what_mokv_lacks_writes_nothing(self):
        call = self.connect()
        call("SET", "balance", 100)
        for missing in [
            "redis.call('xadd', 'log', '*', 'sum', 10)",
            "redis.pcall('hincrby', 'sums', 'a', 10)",
            "pcall(redis.call, 'keys', '*')",
            "cmsgpack.pack(10)",
            "math.cosh(10)",
            "redis.setresp(3)",
        ]:
            script = f"redis.call('decrby', 'balance', 10) {missing}"
            self.assert_error(call("EVAL", script, 0), "nothing was written")
            in_transaction = call.pipeline([["MULTI"], ["DECR", "balance"], ["EVAL", script, 0], ["EXEC"]])
            self.assert_error(in_transaction[-1], "nothing was written")
        self.assertEqual(call("GET", "balance"), b"100")

    def test_a_script_stays_in_its_sandbox(self):
        call = self.connect()
        for name in ["os", "io", "load", "loadstring", "dofile", "require", "debug", "coroutine", "collectgarbage"]:
            self.assert_error(call("EVAL", f"return {name}", 0), "nonexistent global variable")
        for body in ["x = 1", "redis.call = nil", "rawset(_G, 'x', 1)", "string.rep = nil"]:
            self.assert_error(call("EVAL", body, 0), "readonly table")
        hidden = "return {type(string.dump), type(('').dump), type(getmetatable('')), type(getmetatable(redis))}"
        self.assertEqual(call("EVAL", hidden, 0), [b"nil"] * 4)
        remembers = "local earlier = rawget(_ENV, 'kept') _ENV = {kept = 1} return earlier"
        self.assertEqual([call("EVAL", remembers, 0), call("EVAL", remembers, 0)], [None, None])
        self.assert_error(call("EVAL", b"\x1bLuaT\x00", 0), "Error compiling script")
        self.assert_error(call("EVAL_RO", "redis.call('set', 'x', 1)", 0), "read-only scripts")


class Databases(ClusterTest):
    flags = ("--nodes=1",)

    def test_database_0_leaves_out_the_others(self):
        call, other = self.connect(), self.connect()
        own = [b"a", b"db1", b"db10x", b"db16/a", b"z"]
        call.pipeline([["SET", key, 1] for key in own])
        other.pipeline([["SELECT", 1], ["SET", "a", 1], ["SELECT", 10], ["SET", "a", 1]])
        self.assertEqual([call("KEYS", "*"), call("DBSIZE"), call("KEYS", "db*/a")], [own, 5, [b"db16/a"]])
        self.assertEqual(call("KEYS", "db1/*"), [b"db1/a"])
        cursor, pages = 0, []
        while cursor != b"0":
            cursor, keys = call("SCAN", cursor, "COUNT", 2)
            pages.append(keys)
        self.assertEqual(pages, [own[:2], own[2:4], own[4:]])
        self.assertEqual([call("FLUSHDB"), call("DBSIZE"), other("GET", "a")], ["OK", 0, b"1"])
        self.assertEqual([call("FLUSHALL"), other("GET", "a")], ["OK", None])

    def test_info_counts_the_keys_of_each_database(self):
        call = self.connect()
        self.addCleanup(call, "FLUSHALL")
        call.pipeline([["SET", "a", 1], ["SETEX", "b", 600, 1], ["SELECT", 3], ["SET", "a", 1, "EXAT", 9 * 10**9]])
        self.assertEqual(
            call("INFO", "keyspace").split(), [b"#", b"Keyspace", b"db0:keys=2,expires=1", b"db3:keys=1,expires=1"]
        )
        info = redis.Redis.from_url(f"redis://{self.address}").info
        self.assertLess(info()["total_commands_processed"], info("stats")["total_commands_processed"])

    def test_one_del_takes_100000_keys(self):
        call = self.connect()
        call("SELECT", 5)

        def revision():
            return json.loads(self.mokv("exists", "none", "-ojson", code=3))["revision"]

        def fill_and_delete(keys):
            call.pipeline(
                [["MSET", *(word for key in keys[n : n + 1000] for word in (key, 1))] for n in range(0, 99_000, 1000)]
            )
            before, deleted = revision(), call("DEL", *keys)
            # On a busy machine, a debug build can miss the reply timeout. The caller then starts again.
            if isinstance(deleted, resp.Error) and "did not confirm it within" in deleted.text:
                return None
            return deleted, call("DBSIZE"), revision() - before

        for name, revisions in [("cache::%d", 1), ("a cache with a long name::%064x", 3)]:
            keys = [name % number for number in range(100_000)]
            result = wait_for("a DEL that is confirmed in time", functools.partial(fill_and_delete, keys))
            self.assertEqual(result, (99_000, 0, revisions))


class Failover(ClusterTest):
    def test_a_connection_outlives_the_leader(self):
        call, counts = self.connect(), []
        while len(counts) < 100:
            if len(counts) == 50 and self.nodes[-1]["pid"]:
                os.kill(self.nodes[-1]["pid"], signal.SIGKILL)
                self.nodes[-1]["pid"] = None
            reply = call("INCR", "n")
            if isinstance(reply, resp.Error):
                self.assert_error(reply, "^(LOADING|OUTCOME_UNKNOWN) ")
                reply = int(
                    wait_for("a read", lambda: next((v for v in [call("GET", "n")] if isinstance(v, bytes)), None))
                )
            counts += [reply] * (reply not in counts)
        self.assertEqual([counts, call("GET", "n")], [list(range(1, 101)), b"100"])


class Access(ClusterTest):
    flags = ("--secure", "--nodes=1")
    settings = (("MOKV_AUDIT_WRITES", "true"),)

    def client(self, **options):
        url, ca = f"rediss://{self.address}", f"{self.cluster['tls_dir']}/ca.crt"
        return self.enterContext(redis.Redis.from_url(url, ssl_ca_certs=ca, retry=None, **options))

    def test_a_certificate_or_a_password_is_needed(self):
        self.assert_error(self.connect()("GET", "a"), "^NOAUTH Connect with rediss://")
        self.assert_error(self.connect()("SENTINEL", "MASTERS"), "^NOAUTH Connect with rediss://")
        self.assertRaises(redis.AuthenticationError, self.client(protocol=2).get, "a")
        files = self.cluster["tls_dir"]
        self.assertTrue(self.client(ssl_certfile=f"{files}/tls.crt", ssl_keyfile=f"{files}/tls.key").set("a", 1))

    def test_a_login_behind_wrong_passwords_is_answered_in_time(self):
        def log_in(_):
            with self.assertRaises(redis.ConnectionError) as refused:
                self.client(username="guess", password=os.urandom(8).hex(), protocol=2).ping()
            return type(refused.exception)

        # Each wrong password delays the next by 0.5 s, so the last ones cannot be checked within 1.8 s.
        with ThreadPoolExecutor(12) as threads:
            self.assertIn(redis.BusyLoadingError, list(threads.map(log_in, range(12))))

    def test_clients_with_an_old_password_do_not_lock_out_the_others(self):
        def log_in(password):
            try:
                return self.client(username="bob", password=password, protocol=2).ping()
            except redis.AuthenticationError:
                return False

        self.mokv("user", "add", "bob", "--role", "root", stdin="new secret")
        self.assertEqual([log_in("old secret"), log_in("new secret")], [False, True])
        with ThreadPoolExecutor(13) as threads:
            self.assertEqual(list(threads.map(log_in, 12 * ["old secret"] + ["new secret"])), 12 * [False] + [True])

    def test_permissions_hold_in_transactions_and_scripts(self):
        self.mokv("role", "add", "app")
        self.mokv("role", "grant", "app", "readwrite", "--prefix", "app/")
        self.mokv("user", "add", "ann", "--role", "app", stdin="first secret")
        ann = self.client(username="ann", password="first secret")
        self.assertEqual([ann.incr("app/n"), ann.keys("app/*")], [1, [b"app/n"]])
        for refused in [
            lambda: ann.get("other"),
            lambda: ann.keys("*"),
            lambda: ann.dbsize(),
            lambda: ann.delete("app/n", *range(2000)),
            lambda: ann.copy("app/n", "other"),
            lambda: ann.pipeline().incr("app/n").set("other", 1).execute(),
            lambda: ann.eval("redis.call('incr', 'app/n'); pcall(redis.pcall, 'get', 'other')", 0),
        ]:
            self.assertRaises(redis.exceptions.NoPermissionError, refused)
        self.assertEqual(ann.get("app/n"), b"1")

        self.assertRaises(redis.AuthenticationError, self.client(username="ann", password="wrong").ping)
        self.mokv("user", "passwd", "ann", stdin="second secret")
        self.assertRaises(redis.AuthenticationError, ann.get, "app/n")
        self.assertRaises(redis.AuthenticationError, self.client(username="ann", password="first secret").ping)
        log = (self.work / "cluster/node-0.log").read_text()
        for call, result in [("log in", "ok"), ("log in", "refused"), ("redis", "refused"), ("write", "ok")]:
            self.assertRegex(log, f"ann.*127.0.0.1:.*{call}.*{result}")
        self.assertNotIn("secret", log)


class Import(ClusterTest):
    flags = ("--nodes=1",)
    settings = (("MOKV_REDIS_SCRIPTS", "false"),)

    def test_strings_are_copied_and_other_types_fail_the_import(self):
        address = self.start_redis()
        source, target = self.connect(address), self.connect()
        source.pipeline([["SET", f"k{n}", b"\xff%d" % n] for n in range(250)])
        source.pipeline(
            [["EXPIRE", "k7", 3600], ["LPUSH", "l1", 1], ["LPUSH", "l2", 1], ["SELECT", 2], ["SET", "k7", "x"]]
        )
        printed = self.mokv("import", "--from-redis", address, code=1)
        self.assertRegex(printed, "(?s)imported 251 pairs.*left out 2 keys of type list")
        self.assertEqual(
            [target("GET", "k249"), target("TTL", "k8"), round(target("TTL", "k7"), -2)], [b"\xff249", -1, 3600]
        )
        self.assertEqual(json.loads(self.mokv("get", "db2/k7", "-ojson"))["value"], "x")
        source("SET", b"\xff", 1)
        self.mokv("import", "--from-redis", f"redis://{address}/2")
        self.assertEqual(target("GET", b"db2/\xff"), b"1")
        source.pipeline([["SELECT", 0], ["SET", "db2/k7", "collides"]])
        self.assertIn("another database", self.mokv("import", "--from-redis", f"redis://{address}/0", code=1))
        self.assertIn("databases 0 to 15", self.mokv("import", "--from-redis", f"redis://{address}/20", code=1))
        source("REPLICAOF", "127.0.0.1", reserve_ports("a primary that is down"))
        self.assertIn("is a replica", self.mokv("import", "--from-redis", address, code=1))

    def test_every_primary_of_a_redis_cluster_is_copied(self):
        addresses, bus_ports = [], [reserve_ports(f"bus {half}") for half in range(2)]
        for half, port in enumerate(bus_ports):
            flags = ["--cluster-enabled", "yes", "--cluster-config-file", f"{half}.conf", "--cluster-port", str(port)]
            addresses.append(self.start_redis(f"half-{half}", *flags))
        nodes = [self.connect(address) for address in addresses]
        for half, node in enumerate(nodes):
            node("CLUSTER", "ADDSLOTSRANGE", half * 8192, half * 8192 + 8191)
        nodes[0]("CLUSTER", "MEET", *addresses[1].split(":"), bus_ports[1])
        wait_for("the cluster", lambda: all(b"cluster_state:ok" in node("CLUSTER", "INFO") for node in nodes))
        for node in nodes:
            # Each node refuses the keys of the other.
            node.pipeline([["SET", f"spread/{n}", n] for n in range(50)])
        self.assertIn("imported 50 pairs", self.mokv("import", "--from-redis", addresses[0]))

    def test_an_export_keeps_absolute_ends(self):
        call, end = self.connect(), int(time.time() + 3600) * 1000
        call.pipeline([["SET", "end/token", 1, "PXAT", end], ["SET", "end/session", 1, "EX", 3600]])
        session, token = map(json.loads, self.mokv("export", "--prefix", "end/").splitlines()[:2])
        self.assertEqual([session.get("expires_at_ms"), token.get("expires_at_ms")], [None, end])
        del token["line"]
        over = token | {"key": "over", "expires_at_ms": end - 7_200_000}
        call("SET", "copy/over", "newer")
        self.assertIn("would skip 1 pair that expired", self.mokv("import", "-", "--dry-run", stdin=json.dumps(over)))
        printed = self.mokv("import", "-", "--prefix", "copy/", stdin=f"{json.dumps(token)}\n{json.dumps(over)}")
        self.assertIn("skipped 1 pair that expired", printed)
        self.assertEqual([call("PEXPIRETIME", "copy/end/token"), call("GET", "copy/over")], [end, b"newer"])

    def test_lists_show_absolute_ends(self):
        end = int(time.time() + 3600) * 1000
        self.connect()("SET", "listed", 1, "PXAT", end)
        self.assertEqual(json.loads(self.mokv("list", "--prefix", "listed", "-ojson")).get("expires_at_ms"), end)
        with urllib.request.urlopen(f"http://{self.nodes[0]['rpc_addr']}/v1/kv?prefix=listed") as page:
            self.assertIn(f'"expires_at_ms":{end}', page.read().decode())

    def test_reads_of_single_keys_show_absolute_ends(self):
        end = int(time.time() + 3600) * 1000
        self.connect()("SET", "single", 1, "PXAT", end)
        lines = self.mokv("get", "single", "-ojson") + self.mokv("get", "single", "single", "-ojson")
        self.assertEqual([json.loads(line).get("expires_at_ms") for line in lines.splitlines()], 3 * [end])
        with urllib.request.urlopen(f"http://{self.nodes[0]['rpc_addr']}/v1/kv/single") as page:
            self.assertEqual(page.headers["Mokv-Expires-At-Ms"], str(end))

    def test_a_copy_to_etcd_says_what_etcd_cannot_hold(self):
        etcd = self.workspace.start_cluster(MOKV, "etcd", "--nodes=1")["nodes"][0]["rpc_addr"]
        call, export = self.connect(), ["export", "--to-etcd", etcd, "--prefix"]
        call.pipeline([["SET", "near", 1, "EXAT", int(time.time()) + 3600], ["SET", "far", 1, "EX", 10**10]])
        self.assertIn("no absolute ends, so 1 key will get a lease", self.mokv(*export, "near"))
        self.assertRegex(self.mokv(*export, "far", code=1), "the TTL of far: .*too large")

    def test_a_csv_file_can_hold_absolute_ends(self):
        end = int(time.time() + 3600) * 1000
        self.mokv("import", "-", stdin=f"key,value,expires_at_ms\ncsv,1,{end}\n")
        self.assertEqual(self.connect()("PEXPIRETIME", "csv"), end)

    def test_an_end_in_the_wrong_unit_imports_nothing(self):
        end, file = int(time.time() + 3600) * 1000, self.work / "ends.jsonl"
        for wrong in [end // 1000, end * 1000]:
            lines = [{"key": "unit", "value": "1", "expires_at_ms": at} for at in [end, wrong]]
            file.write_text("\n".join(map(json.dumps, lines)))
            self.assertRegex(self.mokv("import", file, code=1), "line 2: .*in milliseconds.*Nothing was imported")

    def test_scripts_can_be_turned_off(self):
        self.assert_error(self.connect()("EVAL", "return 1", 0), "redis-scripts")
