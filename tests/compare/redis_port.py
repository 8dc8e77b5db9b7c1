"""Compares mökv's Redis port with one Redis server, using `redis-benchmark` from the PATH."""

import contextlib
import re
import resource
import shutil
import statistics
import subprocess
from pathlib import Path

import resp
from page import table
from stores import Server, Store

# What rate-limit-redis does for each request.
RATE_LIMITER = """
local hits = redis.call("INCR", KEYS[1])
local left = redis.call("PTTL", KEYS[1])
if left <= 0 then
  redis.call("PEXPIRE", KEYS[1], ARGV[1])
  left = tonumber(ARGV[1])
end
return {hits, left}
"""

# For each row, the arguments of `redis-benchmark` and the number of requests. SHA stands for the script's hash.
ROWS = {
    "`SET`": ("-t set", 60_000),
    "`SET`, `-P 16`": ("-t set -P 16", 400_000),
    "`SET` of 100,000 keys": ("-t set -r 100000", 60_000),
    "`SET` of 100,000 keys, `-P 16`": ("-t set -r 100000 -P 16", 400_000),
    "`INCR`": ("-t incr", 60_000),
    "`INCR`, `-P 16`": ("-t incr -P 16", 400_000),
    "`GET`": ("-t get", 100_000),
    "`GET`, `-P 16`": ("-t get -P 16", 1_000_000),
    "a rate limiter's script on one key": ("evalsha SHA 1 limit 60000", 40_000),
}

IDLE_CONNECTIONS = 10_000


def per_second(address: str, arguments: str, requests: int) -> float:
    """Runs `redis-benchmark` once. It exits with an error if the server sends one."""
    with contextlib.closing(resp.Connection(address)) as redis:
        sha = redis("SCRIPT", "LOAD", RATE_LIMITER).decode()
    host, _, port = address.rpartition(":")
    command = f"redis-benchmark -h {host} -p {port} -c 50 -d 256 -n {requests} --csv {arguments.replace('SHA', sha)}"
    return float(subprocess.check_output(command.split(), text=True).splitlines()[-1].split('"')[3])


def idle_megabytes(server: Server) -> float:
    """Returns the memory that the idle connections add to a server. Each has sent one command."""

    def resident() -> int:
        return int(Path(f"/proc/{server.process.pid}/status").read_text().split("VmRSS:")[1].split()[0])

    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    before = resident()
    with contextlib.ExitStack() as connections:
        for _ in range(IDLE_CONNECTIONS):
            if reply := connections.enter_context(contextlib.closing(resp.Connection(server.redis_address)))(
                "GET", "x"
            ):
                raise SystemExit(f"an idle connection got {reply}: raise the limit of open files")
        return (resident() - before) * 1024 / 1e6


def compare(mokv: Store, redis: Store, rounds: int, only: str) -> str | None:
    """Returns the table of the rows whose name, after `Redis port: `, matches `only`."""
    rows = {name: row for name, row in ROWS.items() if re.search(only, f"Redis port: {name}")}
    if not rows or not shutil.which("redis-benchmark"):
        return None
    idle = idle_megabytes(mokv.followers()[0])
    addresses = [mokv.leader().redis_address, mokv.followers()[0].redis_address, redis.leader().address]
    cells = []
    for name, row in rows.items():
        runs = [[per_second(address, *row) for address in addresses] for _ in range(rounds)]
        speeds = [statistics.median(speeds) for speeds in zip(*runs, strict=True)]
        cells.append([name, *(f"{speed:,.0f}" for speed in speeds), f"{speeds[0] / speeds[2]:.2f}"])
    text = table(["per second", "mökv's leader", "a follower", redis.name, f"leader / {redis.name.split()[0]}"], cells)
    return f"{text}\n\n{IDLE_CONNECTIONS:,} idle connections add {idle:.0f} MB to a node."
