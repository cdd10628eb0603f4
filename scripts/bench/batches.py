"""Writes and reads the load generator's keys through `_batch`, which is cheaper than single requests."""

import contextlib
import os
import threading
import time
from binascii import b2a_base64
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPConnection, HTTPException

from clusters import BUCKET, HOST, BenchError, Cluster

KEYS_PER_PREFIX = 10
LINES = 500
CONNECTIONS_PER_NODE = 2
RETRY_SECONDS_MAX = 180


def prefix(number: int) -> bytes:
    """Mirrors `Workload::prefix` in loadtest/src/workload: YCSB's FNV-1a hash, made positive."""
    state = 0xCBF29CE484222325
    for byte in number.to_bytes(8, "little"):
        state = (state ^ byte) * 1099511628211 & 0xFFFFFFFFFFFFFFFF
    return b"user%d/" % min(state, 2**64 - state)


def keys(records: range) -> list[bytes]:
    groups = range(records.start // KEYS_PER_PREFIX, records.stop // KEYS_PER_PREFIX + 1)
    names = [b"%s%d" % (start, digit) for start in map(prefix, groups) for digit in range(KEYS_PER_PREFIX)]
    return names[records.start % KEYS_PER_PREFIX :][: len(records)]


def write(cluster: Cluster, records: range, value_bytes: int) -> None:
    """Gives each record its own incompressible value."""

    def lines(part: range) -> list[bytes]:
        values = os.urandom(len(part) * value_bytes)
        return [
            b'{"op":"put","encoding":"base64","key":"%s","value":"%s"}'
            % (b2a_base64(key, newline=False), b2a_base64(values[at : at + value_bytes], newline=False))
            for key, at in zip(keys(part), range(0, len(values), value_bytes), strict=True)
        ]

    send_all(cluster, records, lines, 204, through_every_node=False)


def read_everywhere(cluster: Cluster, count: int) -> None:
    """Has every node read its own copy of every record."""

    def lines(part: range) -> list[bytes]:
        return [b'{"op":"get","r":"one","key":"%s"}' % key for key in keys(part)]

    send_all(cluster, range(count), lines, 200, through_every_node=True)


def send_all(
    cluster: Cluster, records: range, lines: Callable[[range], list[bytes]], status: int, *, through_every_node: bool
) -> None:
    stopped = threading.Event()
    shared = iter(range(0, len(records), LINES))

    def work(port: int, lane: int) -> None:
        own = range(lane * LINES, len(records), CONNECTIONS_PER_NODE * LINES)
        try:
            with contextlib.closing(HTTPConnection(HOST, port, timeout=60)) as connection:
                for start in own if through_every_node else shared:
                    send(connection, lines(records[start : start + LINES]), status, stopped)
                    if stopped.is_set():
                        return
        except BaseException:
            stopped.set()
            raise

    lanes = [(node.port, lane) for node in cluster.nodes for lane in range(CONNECTIONS_PER_NODE)]
    with ThreadPoolExecutor(len(lanes)) as pool:
        try:
            for future in [pool.submit(work, *lane) for lane in lanes]:
                future.result()
        finally:
            stopped.set()


def send(connection: HTTPConnection, lines: list[bytes], status: int, stopped: threading.Event) -> None:
    """Sends a batch, and repeats the lines that do not get this status."""
    success, deadline = b'"status":%d' % status, time.monotonic() + RETRY_SECONDS_MAX
    headers = {"Content-Type": "application/x-ndjson"}
    while True:
        try:
            connection.request("POST", f"/kv/{BUCKET}/_batch?deadline=30s", b"\n".join(lines), headers)
            response = connection.getresponse()
            problem = response.read()
            if response.status == 200:
                replies = zip(lines, problem.splitlines(), strict=True)
                failed = [(line, reply) for line, reply in replies if success not in reply]
                if not failed:
                    return
                lines, problem = [line for line, _ in failed], failed[0][1]
        except (OSError, HTTPException) as error:
            connection.close()
            problem = repr(error).encode()
        if time.monotonic() > deadline or b'"status":4' in problem:
            raise BenchError(f"a batch failed: {problem[:300]!r}")
        if stopped.wait(0.2):
            return
