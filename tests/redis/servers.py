"""Starts the servers that the tests talk to."""

import contextlib
import json
import os
import socket
import subprocess
import tempfile
import unittest
from pathlib import Path

import resp
from stores import wait_for

# Take these out of the environment, because nodes reject unknown MOKV_* variables.
MOKV = os.environ.pop("MOKV_BINARY")
SEEDS = range(*map(int, os.environ.pop("MOKV_REDIS_SEEDS", "0..6").split("..")))
HAS_JAVA = os.environ.pop("MOKV_REDIS_JAVA", "") == "1"


def free_ports():
    """Returns the first of 100 ports that are free."""
    for first in range(21_000, 29_000, 100):
        with contextlib.suppress(OSError):
            for port in range(first, first + 100):
                socket.create_server(("127.0.0.1", port)).close()
            return first
    raise OSError("no free ports")


class ClusterTest(unittest.TestCase):
    """A test case whose tests share a `mokv dev` cluster."""

    flags = ()
    settings = (("MOKV_REDIS_FLUSH_ALL", "true"),)

    @classmethod
    def start(cls, command, **options):
        process = cls.enterClassContext(subprocess.Popen(command, **options))
        cls.addClassCleanup(process.terminate)
        return process

    @classmethod
    def setUpClass(cls):
        cls.work, port = Path(cls.enterClassContext(tempfile.TemporaryDirectory())), free_ports()
        command = [MOKV, "dev", f"--rpc-port={port}", f"--metrics-port={port + 50}", f"--data-dir={cls.work}", "-ojson"]
        dev = cls.start([*command, *cls.flags], stdout=subprocess.PIPE, env=os.environ | dict(cls.settings))
        cls.cluster = json.loads(dev.stdout.readline())
        cls.nodes = sorted(cls.cluster["nodes"], key=lambda node: node["is_leader"])
        # A follower, if there is one.
        cls.address = cls.nodes[0]["redis_addr"]

    @classmethod
    def start_redis(cls):
        address = f"127.0.0.1:{free_ports()}"
        command = ["redis-server", "--bind", "127.0.0.1", "--port", address.split(":")[1], "--save", ""]
        cls.start(command, stdout=subprocess.DEVNULL, cwd=cls.work)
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
