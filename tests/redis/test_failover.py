"""Tests the two ways in which clients outlive their node: Sentinel mode, and one balanced address."""

import contextlib
import os
import re
import shutil
import signal
import subprocess
import sys
import textwrap
from pathlib import Path

import redis
import resp
from harness import reserve_ports, wait_for
from servers import HAS_JAVA, ClusterTest

HERE = Path(__file__).parent


def fields(reply):
    """Returns the fields of a map, which RESP2 sends as a list."""
    return dict(zip(reply[::2], reply[1::2], strict=True))


class Sentinel(ClusterTest):
    """As in most setups of Redis, the data needs a password and the Sentinels do not."""

    flags = ("--secure",)
    settings = (("MOKV_PLAIN_CLIENTS", "loopback"), ("MOKV_REDIS_MASTER_NAMES", "mymaster,listed"))

    def setUp(self):
        if "ann" not in self.mokv("user", "list"):
            self.mokv("user", "add", "ann", "--role", "root", stdin="secret")

    def test_a_client_without_a_login_learns_only_the_addresses(self):
        call = self.connect()
        host, port = self.nodes[-1]["redis_addr"].encode().split(b":")
        wait_for("the leader", lambda: call("SENTINEL", "get-master-addr-by-name", "any") == [host, port])
        masters = [fields(master) for master in call("SENTINEL", "MASTERS")]
        self.assertEqual([(one[b"name"], one[b"port"]) for one in masters], [(b"mymaster", port), (b"listed", port)])
        wait_for("the other Sentinels", lambda: len(call("SENTINEL", "sentinels", "any")) == 2)
        self.assertRegex(call("SENTINEL", "ckquorum", "any"), "^OK")
        for command in [["GET", "a"], ["INFO"], ["PING"], ["SCRIPT", "EXISTS", "a"]]:
            self.assert_error(call(*command), "^NOAUTH")

    def test_a_sentinel_takes_a_password_too(self):
        login = {"username": "ann", "password": "secret"}
        address = self.address.split(":")
        for protocol in (2, 3):
            sentinel = redis.Sentinel([address], sentinel_kwargs=login | {"protocol": protocol}, **login)
            self.assertTrue(self.enterContext(sentinel.master_for("listed")).set("a", 1))
            sentinel.sentinels[0].close()

    def test_stack_exchange_redis_finds_a_sentinel_and_a_master_at_one_address(self):
        """Sends the handshakes of StackExchange.Redis. It asks again whenever it checks its connections."""
        login = [["AUTH", "ann", "secret"], ["HELLO", 2]]
        of_master = [["CLIENT", "SETNAME", "app"], ["CLIENT", "ID"], ["CONFIG", "GET", "databases"]]
        questions = [["SENTINEL", "MASTERS"], ["INFO", "replication"], ["INFO", "server"], ["PING"]]
        for first, mode in [(login, b"sentinel"), (login + of_master, b"standalone")]:
            call = self.connect()
            call.pipeline(first)
            for _ in range(2):
                self.assertIn(b"redis_mode:%s\r\n" % mode, call.pipeline(questions)[2])

    def test_subscriptions_are_confirmed_one_by_one(self):
        call = self.connect()
        self.assertEqual(call("SUBSCRIBE", "+switch-master", "+sdown"), [b"subscribe", b"+switch-master", 1])
        self.assertEqual(call.reply(), [b"subscribe", b"+sdown", 2])
        self.assertEqual([call("PSUBSCRIBE", "*"), call("PING")], [[b"psubscribe", b"*", 3], [b"pong", b""]])
        self.assert_error(call("PSUBSCRIBE", "news.*"), "no pub/sub")
        self.assertEqual([call("UNSUBSCRIBE")[2], call.reply()[2], call("PUNSUBSCRIBE")[2]], [2, 1, 0])
        self.assert_error(call("PING"), "^NOAUTH")


class SentinelEvents(ClusterTest):
    # No test connects to this address.
    settings = (("MOKV_REDIS_ADVERTISE_ADDR", "[fd00::7]"),)

    def test_answers_and_events_have_ipv6_addresses_without_brackets(self):
        call = self.connect()
        new, _, old = (node["redis_addr"].encode().split(b":")[1] for node in self.nodes)
        wait_for("the leader", lambda: call("SENTINEL", "get-master-addr-by-name", "mymaster") == [b"fd00::7", old])
        wait_for("the other Sentinels", lambda: len(call("SENTINEL", "sentinels", "mymaster")) == 2)
        described = [*call("SENTINEL", "sentinels", "mymaster"), *call("SENTINEL", "masters")]
        self.assertEqual([fields(node)[b"ip"] for node in described], [b"fd00::7"] * 3)

        subscriber, stack_exchange = self.connect(), self.connect()
        self.assertEqual([subscriber("PSUBSCRIBE", "[-+]odown", "[-+]sdown")[2], subscriber.reply()[2]], [1, 2])
        subscriber("SUBSCRIBE", "+switch-master")
        stack_exchange("SUBSCRIBE", "__Booksleeve_MasterChanged")
        self.mokv("member", "transfer-leader", self.nodes[0]["name"])
        # Another node may be the master for a moment, while the leader is not ready.
        to = None
        while to != new:
            down, switch = subscriber.reply(), subscriber.reply()
            was, to = re.fullmatch(rb"mymaster fd00::7 (\d+) fd00::7 (\d+)", switch[2]).groups()
            self.assertEqual(down, [b"pmessage", b"[-+]sdown", b"+sdown", b"master mymaster fd00::7 " + was])
            self.assertEqual(switch[:2], [b"message", b"+switch-master"])
        self.assertEqual(stack_exchange.reply()[:2], [b"message", b"+switch-master"])


class CountingClients(ClusterTest):
    """Runs programs that count in Sentinel mode. A subclass has only one test, because that test ends the leader."""

    flags = Sentinel.flags
    settings = Sentinel.settings

    def setUp(self):
        self.mokv("user", "add", "ann", "--role", "root", stdin="secret")
        shutil.copytree(HERE / "js", self.work / "js")
        subprocess.check_call([HERE / "../support/npm-install", self.work / "js"])
        self.node_redis = ["node", self.work / "js/node-redis.mjs"]

    def start_client(self, library, command, name, nodes):
        sentinels = ",".join(node["redis_addr"] for node in nodes)
        return self.workspace.start(library, [*command, sentinels, name, "ann", "secret"])

    def assert_they_outlive_the_leader(self, clients, fault):
        def counts(client):
            client.assert_running()
            return [int(count) for count in re.findall(r"(?m)^(\d+)\n", client.log.read_text())]

        def progress():
            for client in clients:
                goal = len(counts(client)) + 20
                wait_for(f"{client.log.stem} to count", lambda client=client, goal=goal: len(counts(client)) > goal, 60)

        progress()
        os.kill(self.nodes[-1]["pid"], fault)
        progress()
        for client in clients:
            acknowledged = counts(client)
            self.assertEqual(acknowledged, sorted(set(acknowledged)), client.log.stem)


class FrozenMaster(CountingClients):
    def test_node_redis_leaves_it(self):
        self.addCleanup(os.kill, self.nodes[-1]["pid"], signal.SIGCONT)
        # node-redis listens only to its first Sentinel. If that is the master, the client needs pings.
        clients = [
            self.start_client("node-redis", self.node_redis, "shop", self.nodes),
            self.start_client("with-pings", [*self.node_redis, "pings"], "shop", reversed(self.nodes)),
        ]
        self.assert_they_outlive_the_leader(clients, signal.SIGSTOP)


class SentinelLibraries(CountingClients):
    def programs(self):
        """Builds the programs, and returns the command and the master name of each."""
        subprocess.check_call(["go", "build", "-o", self.work / "go-redis", "./sentinel"], cwd=HERE / "go")
        programs = {
            "redis-py": ([sys.executable, HERE / "python/sentinel.py"], "listed"),
            "go-redis": ([self.work / "go-redis"], "shop"),
            "ioredis": (["node", self.work / "js/sentinel.mjs"], "bank"),
            "node-redis": (self.node_redis, "depot"),
        }
        if HAS_JAVA:
            build = [f"-DbuildDirectory={self.work / 'java'}", "--quiet", "--batch-mode"]
            subprocess.check_call(["mvn", *build, "compile", "dependency:copy-dependencies"], cwd=HERE / "java")
            java = ["java", "-cp", f"{self.work}/java/classes:{self.work}/java/dependency/*", "Sentinel"]
            programs |= {library: ([*java, library], "office") for library in ("jedis", "lettuce")}
        return programs

    def test_they_go_on_counting_after_their_node_is_killed(self):
        # The leader comes first, so each client also loses the Sentinel that it has asked.
        clients = [
            self.start_client(library, command, name, reversed(self.nodes))
            for library, (command, name) in self.programs().items()
        ]
        self.assert_they_outlive_the_leader(clients, signal.SIGKILL)


class Balancer(ClusterTest):
    def start_haproxy(self):
        """Starts HAProxy with the block of docs/redis.md, and returns its address."""
        address = f"127.0.0.1:{reserve_ports('haproxy')}"
        page = (HERE / "../../docs/redis.md").read_text()
        block = next(block for block in page.split("\n\n") if block.startswith("    listen mokv"))
        block = textwrap.dedent(block).replace("bind :6379", f"bind {address}")
        for number, node in enumerate(self.nodes, 1):
            checked = f"{node['redis_addr']} check port {node['metrics_addr'].split(':')[1]}"
            block = block.replace(f"node-{number}:6379 check port 4000", checked)
        (self.work / "haproxy.conf").write_text(f"global\n    maxconn 100\n{block}\n")
        self.addCleanup(self.workspace.start("haproxy", ["haproxy", "-db", "-f", self.work / "haproxy.conf"]).kill)
        wait_for("HAProxy", lambda: resp.Connection(address)).close()
        return address

    def test_scripts_and_scans_go_on_at_any_node(self):
        address = self.start_haproxy()

        def call(*command):
            with contextlib.closing(resp.Connection(address)) as connection:
                return connection(*command)

        self.assertEqual(len({call("SENTINEL", "myid") for _ in range(6)}), 3, "each connection gets the next node")
        keys = [b"key %02d" % number for number in range(30)]
        call("MSET", *(word for key in keys for word in (key, 1)))
        cursor, found = 0, []
        while cursor != b"0":
            cursor, more = call("SCAN", cursor, "COUNT", 4)
            found += more
        self.assertEqual(found, keys)

        call("EVAL", "return 1", 0)
        evaluated, loaded = "e0e1f9fabfc9d4800c877a703b823ac0578ff8db", call("SCRIPT", "LOAD", "return 2")
        self.assertEqual([call("EVALSHA", sha, 0) for sha in [evaluated] * 3 + [loaded] * 3], [1, 1, 1, 2, 2, 2])
        call("SCRIPT", "FLUSH")
        self.assertEqual([call("SCRIPT", "EXISTS", evaluated, loaded) for _ in range(3)], [[0, 0]] * 3)

        os.kill(self.nodes[0]["pid"], signal.SIGKILL)
        wait_for("the node to be gone", lambda: not Path(f"/proc/{self.nodes[0]['pid']}/fd/0").exists())
        self.assertEqual([call("INCR", "n") for _ in range(6)], [1, 2, 3, 4, 5, 6])
