"""Sends 1,000 requests on each of several channels and kills the leader halfway through."""

import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

import grpc
import original_pb2 as api
import original_pb2_grpc

ROUNDS = 250
CALLS_PER_ROUND = 4
# Time that clients get to detect a killed node. Requests that start within this window may fail.
NOTICE_SECONDS = 0.1


class Failure(NamedTuple):
    began: float
    ended: float
    error: grpc.RpcError


class Caller:
    """Sends requests sequentially and verifies the values that it reads."""

    def __init__(self, channel: grpc.Channel, name: str, is_half_way: threading.Event) -> None:
        self.kv = original_pb2_grpc.KVStub(channel)
        self.name = name
        self.is_half_way = is_half_way
        self.failures: list[Failure] = []

    def run(self) -> list[Failure]:
        try:
            for number in range(ROUNDS):
                if number == ROUNDS // 2:
                    self.is_half_way.set()
                self.play_round(f"{self.name}/{number}")
        finally:
            self.is_half_way.set()
        return self.failures

    def play_round(self, key: str) -> None:
        """Sets and deletes a unique key, reading it back each time. A failed write may still have been applied."""
        value = f"value of {key}".encode() * 20
        is_set = self.call(lambda: self.kv.Set(api.SetRequest(key=key, value=value), timeout=10))
        self.check(key, {value} if is_set else {value, None})
        is_deleted = self.call(lambda: self.kv.Delete(api.DeleteRequest(key=key), timeout=10))
        self.check(key, {None} if is_deleted else {value, None})

    def check(self, key: str, expected: set[bytes | None]) -> None:
        def get() -> None:
            try:
                value = self.kv.Get(api.GetRequest(key=key), timeout=10).value
            except grpc.RpcError as error:
                if error.code() != grpc.StatusCode.NOT_FOUND:
                    raise
                value = None
            assert value in expected, f"{key}: {value!r}, and not one of {expected}"

        self.call(get)

    def call(self, send: Callable[[], object]) -> bool:
        began = time.monotonic()
        try:
            send()
        except grpc.RpcError as error:
            self.failures.append(Failure(began, time.monotonic(), error))
            return False
        return True


def play(channels: dict[str, grpc.Channel], kill: Callable[[], object]) -> None:
    """Runs the workload on all channels and checks that only requests in flight during `kill` fail."""
    is_half_way = threading.Event()
    with ThreadPoolExecutor(len(channels)) as threads:
        callers = {name: threads.submit(Caller(channel, name, is_half_way).run) for name, channel in channels.items()}
        is_half_way.wait()
        killed = time.monotonic()
        kill()
        noticed = time.monotonic() + NOTICE_SECONDS
    for name, caller in callers.items():
        failures = caller.result()
        for failure in failures:
            after = failure.began - killed
            assert failure.ended > killed and failure.began < noticed, (
                f"{name}, {after:.3f} s after the kill: {failure.error}"
            )
        calls = ROUNDS * CALLS_PER_ROUND
        print(f"Python, {name}: {calls} calls, {len(failures)} in flight failed when the leader was killed")
