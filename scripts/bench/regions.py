#!/usr/bin/env python3
"""Measures two regions of three nodes over the emulated links of `torc demo`.

    regions.py TORC_BINARY [ROW ...]      rows: latency lossy fill; default: all

Exits with 1 if a row misses its goal.
"""

import contextlib
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPConnection
from pathlib import Path

from clusters import READY_SECONDS_MAX, BenchError, request, spawn, tail

BASE_PORT = 24_081
RTT_MS = 80
SAMPLES = 200
LARGE_WRITES = 40
LINK_MBIT = 100
FILL_VALUE_BYTES = 16 << 10
FILL_VALUES = 12_288


class Demo:
    """A running demo. Requests go to the nodes of its first region."""

    def __init__(self, torc: str, pid: int) -> None:
        listing = subprocess.check_output([torc, "demo", "ls", "--demo", str(pid), "--output", "json"], env={})
        nodes = json.loads(listing)["nodes"]
        self.torc = torc
        self.addresses = [node["http"] for node in nodes if node["region"] == "eu"]
        self.admins = [node["admin"] for node in nodes]

    def connect(self, number: int = 0) -> contextlib.closing[HTTPConnection]:
        return contextlib.closing(HTTPConnection(self.addresses[number % len(self.addresses)], timeout=90))

    def operate(self, words: str) -> None:
        command = [self.torc, *words.split(), "--admin", self.admins[0]]
        subprocess.run(command, env={}, check=True, stdout=subprocess.DEVNULL, timeout=900)

    def wan_bytes(self) -> float:
        scrapes = [request(int(admin.rpartition(":")[2]), "/metrics")[1].decode() for admin in self.admins]
        lines = [line for scrape in scrapes for line in scrape.splitlines()]
        return sum(float(line.split()[1]) for line in lines if line.startswith('torc_wan_bytes_total{direction="out"'))


@contextlib.contextmanager
def demo(torc: str, link: str) -> Iterator[Demo]:
    with tempfile.TemporaryDirectory() as directory:
        home, log = Path(directory), Path(directory) / "demo.log"
        words = f"demo --regions eu,us --base-port {BASE_PORT} {link}".split()
        with spawn(["env", "-u", "TMPDIR", torc, *words], log, home) as process:
            try:
                deadline = time.monotonic() + READY_SECONDS_MAX
                while "Ctrl-C stops" not in log.read_text():
                    if process.poll() is not None or time.monotonic() > deadline:
                        raise BenchError(f"the demo did not start:\n{tail(log)}")
                    time.sleep(0.2)
                yield Demo(torc, process.pid)
            finally:
                process.terminate()


def timed(connection: HTTPConnection, method: str, path: str, body: bytes | None = None) -> float:
    """Returns a request's duration in milliseconds, or infinity if it fails."""
    started = time.perf_counter()
    connection.request(method, path, body)
    response = connection.getresponse()
    response.read()
    return (time.perf_counter() - started) * 1e3 if response.status < 300 else float("inf")


def medians(cluster: Demo, quorum: str) -> dict[str, float]:
    """Returns the median latency of 1 KiB PUTs and GETs, sent one at a time."""
    times: dict[str, list[float]] = {"PUT": [], "GET": []}
    with cluster.connect() as connection:
        for number in range(SAMPLES):
            path = f"/kv/default/{quorum}-{number}"
            times["PUT"].append(timed(connection, "PUT", f"{path}?w={quorum}", os.urandom(1024)))
            time.sleep(0.01)
            times["GET"].append(timed(connection, "GET", f"{path}?r={quorum}"))
            time.sleep(0.01)
    return {method: statistics.median(samples) for method, samples in times.items()}


def report(text: str, is_met: bool) -> bool:
    print(f"{text}: {'met' if is_met else 'MISSED'}", flush=True)
    return is_met


def latency(torc: str) -> bool:
    with demo(torc, "--rtt 0ms") as cluster:
        near = medians(cluster, "local")
    with demo(torc, f"--rtt {RTT_MS}ms") as cluster:
        local, each = medians(cluster, "local"), medians(cluster, "each")
    is_met = True
    for method, base in near.items():
        ratio, trips = local[method] / base, each[method] / RTT_MS
        is_met &= report(f"local {method}: {local[method]:.2f} ms, {ratio:.2f} of no delay (goal 1.3)", ratio <= 1.3)
        is_met &= report(f"each {method}: {each[method]:.1f} ms, {trips:.2f} round trips (goal 1.2)", trips <= 1.2)
    return is_met


def lossy(torc: str) -> bool:
    times = []
    with demo(torc, "--rtt 150ms --loss 1%") as cluster:
        for number in range(LARGE_WRITES):
            with cluster.connect(number) as connection:
                times.append(timed(connection, "PUT", f"/kv/default/large-{number}?w=each", os.urandom(1 << 20)))
    failed = times.count(float("inf"))
    figures = f"median {statistics.median(times):.0f} ms, maximum {max(times):.0f} ms, {failed} of {len(times)} failed"
    return report(f"each PUT of 1 MiB at 150 ms and 1 % loss: {figures} (goal: none)", failed == 0)


def fill(torc: str) -> bool:
    with demo(torc, f"--rtt {RTT_MS}ms --bandwidth {LINK_MBIT}Mbit") as cluster:
        cluster.operate("bucket create fill --replicas eu=3")

        def load(first: int) -> None:
            with cluster.connect(first) as connection:
                for number in range(first, FILL_VALUES, 6):
                    path = f"/kv/fill/{number}?w=all&deadline=60s"
                    if timed(connection, "PUT", path, os.urandom(FILL_VALUE_BYTES)) == float("inf"):
                        raise BenchError("the cluster refuses writes")

        with ThreadPoolExecutor(6) as pool:
            list(pool.map(load, range(6)))
        before, started = cluster.wan_bytes(), time.monotonic()
        cluster.operate("bucket update fill --replicas eu=3,us=3 --yes")
        seconds, sent = time.monotonic() - started, cluster.wan_bytes() - before
    size = FILL_VALUES * FILL_VALUE_BYTES
    mbit = size * 8 / seconds / 1e6
    figures = f"{seconds:.1f} s, {mbit:.0f} Mbit/s, {sent / size:.2f} WAN bytes per byte"
    return report(f"new region, {size >> 20} MiB: {figures} (goal {LINK_MBIT // 2} Mbit/s)", mbit >= LINK_MBIT / 2)


ROWS: dict[str, Callable[[str], bool]] = {"latency": latency, "lossy": lossy, "fill": fill}


def main() -> int:
    names = sys.argv[2:] or list(ROWS)
    if len(sys.argv) < 2 or not set(names) <= set(ROWS):
        raise SystemExit(__doc__)
    try:
        results = [ROWS[name](os.path.abspath(sys.argv[1])) for name in names]
    except BenchError as error:
        raise SystemExit(str(error)) from error
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
