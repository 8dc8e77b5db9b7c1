"""Starts the servers that the tests talk to."""

import contextlib
import os
import subprocess
import unittest

import resp
from harness import Workspace, print_logs, reserve_ports, wait_for

# Take these out of the environment, because nodes reject unknown MOKV_* variables.
MOKV = os.environ.pop("MOKV_BINARY")
SEEDS = range(*map(int, os.environ.pop("MOKV_REDIS_SEEDS", "0..6").split("..")))
HAS_JAVA = os.environ.pop("MOKV_REDIS_JAVA", "") == "1"


class ClusterTest(unittest.TestCase):
    """A test case whose tests share a `mokv dev` cluster."""

    flags = ()
    settings = (("MOKV_REDIS_FLUSH_ALL", "true"),)

    @classmethod
    def setUpClass(cls):
        cls.workspace = cls.enterClassContext(Workspace())
        cls.work = cls.workspace.path
        cls.cluster = cls.workspace.start_cluster(MOKV, "cluster", *cls.flags, **dict(cls.settings))
        cls.nodes = sorted(cls.cluster["nodes"], key=lambda node: node["is_leader"])
        # A follower, if there is one.
        cls.address = cls.nodes[0]["redis_addr"]

    def run(self, result):
        problems = len(result.failures + result.errors)
        super().run(result)
        if len(result.failures + result.errors) > problems:
            print_logs(self.workspace.path)

    def start_redis(self, name="redis", *flags):
        """Starts a Redis server for this test, and returns its address."""
        port = reserve_ports(name)
        address = f"127.0.0.1:{port}"
        command = ["redis-server", "--bind", "127.0.0.1", "--port", str(port), "--save", "", "--dir", self.work]
        self.addCleanup(self.workspace.start(name, [*command, *flags]).kill)
        wait_for("Redis", lambda: resp.Connection(address)).close()
        return address

    def connect(self, address=None):
        return self.enterContext(contextlib.closing(resp.Connection(address or self.address)))

    def mokv(self, *arguments, code=0, stdin=None):
        """Runs a command of `mokv`, and returns all that it printed."""
        variables = {"MOKV_ENDPOINTS": self.nodes[0]["rpc_addr"]}
        variables |= {"MOKV_TLS_DIR": self.cluster["tls_dir"]} if "tls_dir" in self.cluster else {}
        options = {"env": os.environ | variables, "input": stdin, "capture_output": True, "text": True}
        ended = subprocess.run([MOKV, *arguments], check=False, **options)
        self.assertEqual(ended.returncode, code, ended.stderr)
        return ended.stdout + ended.stderr

    def assert_error(self, reply, pattern):
        self.assertIsInstance(reply, resp.Error)
        self.assertRegex(reply.text, pattern)
