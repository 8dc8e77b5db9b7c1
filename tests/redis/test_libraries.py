"""Runs client libraries, and the Redis programs of docs/clients.md, against mökv."""

import re
import shutil
import subprocess
import sys
import unittest
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import limits
import redis
from django.core.cache.backends.redis import RedisCache
from harness import reserve_ports
from servers import HAS_JAVA, ClusterTest

HERE = Path(__file__).parent


class Libraries(ClusterTest):
    def client(self, node=0, **options):
        return self.enterContext(redis.Redis.from_url(f"redis://{self.nodes[node]['redis_addr']}", **options))

    def test_the_lock_of_redis_py_excludes_across_nodes(self):
        def count(client):
            for _ in range(10):
                with client.lock("lock", timeout=30, sleep=0.005) as lock:
                    client.set("guarded", int(client.get("guarded") or 0) + 1)
                    self.assertTrue(lock.extend(5) and lock.reacquire())

        with ThreadPoolExecutor() as threads:
            list(threads.map(count, [self.client(node % 3, protocol=2 + node % 2) for node in range(6)]))
        self.assertEqual(self.client().get("guarded"), b"60")

    def test_the_transactions_of_redis_py_repeat_after_a_conflict(self):
        def double(pipeline):
            value = int(pipeline.get("doubled") or 1)
            pipeline.multi()
            pipeline.set("doubled", 2 * value)

        with ThreadPoolExecutor() as threads:
            list(
                threads.map(
                    lambda client: client.transaction(double, "doubled"), [self.client(n % 3) for n in range(12)]
                )
            )
        self.assertEqual(int(self.client().get("doubled")), 2**12)

    def test_the_cache_of_django(self):
        self.client().set("of another program", 1)
        cache = RedisCache(f"redis://{self.address}/1", {})
        cache.set_many({"a": 1, "b": {"any": "object"}}, 60)
        self.assertEqual([cache.add("a", 9), cache.incr("a", 2), cache.touch("b", None)], [False, 3, True])
        self.assertEqual(cache.get_many(["a", "b", "c"]), {"a": 3, "b": {"any": "object"}})
        self.assertEqual(self.mokv("get", "db1/:1:a").strip(), "3")
        cache.clear()
        self.assertEqual([cache.get("a"), self.client().get("of another program")], [None, b"1"])

    def test_the_rate_limiters_of_limits(self):
        storage, limit = limits.storage.storage_from_string(f"redis://{self.address}"), limits.parse("3/year")
        for strategy in (limits.strategies.FixedWindowRateLimiter, limits.strategies.SlidingWindowCounterRateLimiter):
            hits = [strategy(storage).hit(limit, strategy.__name__) for _ in range(5)]
            self.assertEqual(hits, [True] * 3 + [False] * 2)

    def run_program(self, language, file, commands):
        """Runs a program of the docs in a copy of `language`, the directory that pins its dependencies."""
        section = (HERE / "../../docs/clients.md").read_text().partition("## Redis clients")[2]
        source = re.search(f"```{language}\n(.*?)```", section, re.DOTALL)[1]
        directory = self.work / language
        directory.mkdir()
        if (HERE / language).exists():
            shutil.copytree(HERE / language, directory, dirs_exist_ok=True)
        # Nothing listens on the first address, as if that node were down.
        ports = [str(reserve_ports("down")), *(node["redis_addr"].split(":")[1] for node in self.nodes[:2])]
        replacements = dict(zip(("6379", "6389", "6399"), ports, strict=True))
        (directory / file).write_text(re.sub("|".join(replacements), lambda port: replacements[port[0]], source))
        self.client().flushall()
        for command in commands:
            printed = subprocess.check_output(command, cwd=directory, text=True)
        self.assertEqual(self.mokv("get", "visits").strip(), "1")
        return printed.splitlines()

    def test_the_program_in_python(self):
        self.assertEqual(self.run_program("python", "main.py", [[sys.executable, "main.py"]]), ["visits: 1", "locked"])

    def test_the_program_in_go(self):
        self.assertEqual(self.run_program("go", "main.go", [["go", "run", "."]]), ["visits: 1", "locked"])

    def test_the_program_in_javascript(self):
        commands = [[HERE / "../support/npm-install", "."], ["node", "main.mjs"]]
        self.assertEqual(self.run_program("js", "main.mjs", commands), ["visits: 1", "requests left: 99"])

    @unittest.skipUnless(HAS_JAVA, "set MOKV_REDIS_JAVA=1")
    def test_shedlock_with_jedis(self):
        options = [f"-DbuildDirectory={self.work / 'java'}", f"-Dexec.args={self.address}", "--quiet", "--batch-mode"]
        printed = subprocess.check_output(["mvn", *options, "compile", "exec:java"], cwd=HERE / "java", text=True)
        self.assertIn("locked and released", printed)
