#!/usr/bin/env python3
"""Measures what snapshots and a continuous backup cost three nodes, for each size of a bucket.

A load and its baseline run in alternating turns, and a figure is the median of the turns. The run fails if any request
does. All traffic stays on loopback.
"""

import argparse
import contextlib
import json
import random
import statistics
import tempfile
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import batches
import counters
from busy import VALUE, Client, Crowd, run
from clusters import BUCKET, HOST, BenchError, Server, Torc, request, spawn

CHANGES = 100
ROUNDS = 20


def put(key: bytes) -> tuple[bytes, int]:
    head = b"PUT /kv/%s/%s HTTP/1.1\r\nHost: torc\r\nContent-Length: %d\r\n\r\n" % (BUCKET.encode(), key, len(VALUE))
    return head + VALUE.encode(), 0


def writers(keys: list[bytes], count: int) -> list[Crowd]:
    def client() -> Client:
        while True:
            yield put(random.choice(keys))
            yield 1

    return [Crowd(client, count)]


@contextlib.contextmanager
def taking_snapshots(cluster: Torc, seconds: list[float]) -> Iterator[None]:
    """Takes and deletes ten snapshots a second, and appends the duration of each request that succeeds."""
    is_over, failures = threading.Event(), []

    def work() -> None:
        while not is_over.wait(0.1):
            port, began = random.choice(cluster.nodes).admin_port, time.monotonic()
            status, body = request(port, "/snapshots", "POST", {})
            seconds.append(time.monotonic() - began)
            if status >= 300 or request(port, f"/snapshots/{json.loads(body)['id']}", "DELETE")[0] >= 300:
                failures.append(body)

    thread = threading.Thread(target=work)
    thread.start()
    try:
        yield
    finally:
        is_over.set()
        thread.join()
    if failures:
        raise BenchError(f"a snapshot failed: {failures[0].decode()}")


class Follower:
    """A running `torc backup follow`."""

    def __init__(self, cluster: Torc, every: str) -> None:
        self.cluster, self.log = cluster, cluster.directory / "follow.log"
        self.log.write_text("")
        command = [cluster.server.binary, "backup", "follow", str(cluster.directory / "points"), "--every", every]
        command += ["-b", BUCKET, "--node", cluster.addresses(), "--admin", f"{HOST}:{cluster.nodes[0].admin_port}"]
        self.process = spawn(command, self.log, cluster.directory)

    def points(self) -> int:
        lines = self.log.read_text().splitlines()
        if failed := [line for line in lines if not line.startswith(("point ", "backing up"))]:
            raise BenchError(f"the backup reported: {failed[0]}")
        return sum(line.startswith("point ") for line in lines)

    def wait_for(self, points: int) -> None:
        deadline = time.monotonic() + 300
        while self.points() < points:
            if time.monotonic() > deadline:
                raise BenchError("the backup has stalled")
            time.sleep(0.01)

    def cpu_seconds(self) -> float:
        return sum(map(counters.cpu_seconds, [self.process.pid, *self.cluster.pids()]))

    def close(self) -> None:
        self.process.kill()
        self.process.wait()


def write_delay(cluster: Torc, keys: list[bytes], turns: int) -> str:
    """Returns the longest write with and without snapshots, and the time that taking one needs."""
    takes: list[float] = []
    beside, alone = [], []
    for _ in range(turns):
        with taking_snapshots(cluster, takes):
            beside.append(run(cluster, writers(keys, 4), 3)[1])
        alone.append(run(cluster, writers(keys, 4), 3)[1])
    figures = [statistics.median(takes), max(takes), statistics.median(beside), statistics.median(alone)]
    return " | ".join(f"{1000 * seconds:.1f}" for seconds in figures)


def round_cpu(cluster: Torc, keys: list[bytes]) -> str:
    """Returns the CPU time of the nodes and the backup for one round, including its writes."""
    with contextlib.closing(Follower(cluster, "500ms")) as follower:
        follower.wait_for(2)
        cluster.settle(60)
        follower.wait_for(first := follower.points() + 1)
        before = follower.cpu_seconds()
        for done in range(ROUNDS):
            start = random.randrange(len(keys) - CHANGES)
            batches.write(cluster, range(start, start + CHANGES), len(VALUE))
            follower.wait_for(first + done + 1)
        return f"{1000 * (follower.cpu_seconds() - before) / (follower.points() - first):.0f}"


def writer_ratio(cluster: Torc, keys: list[bytes], turns: int, every: int) -> str:
    """Returns the rate of 32 writers beside a continuous backup, as a fraction of their rate alone."""
    ratios = []
    for _ in range(turns):
        with contextlib.closing(Follower(cluster, f"{every}s")) as follower:
            follower.wait_for(1)
            # The measurement then holds whole rounds.
            run(cluster, writers(keys, 32), every / 2)
            beside = run(cluster, writers(keys, 32), 2 * every)[0]
            follower.wait_for(3)
        ratios.append(beside / run(cluster, writers(keys, 32), 2 * every)[0])
    return f"{statistics.median(ratios):.2f}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("torc", help="torc binary that the nodes run")
    parser.add_argument("--keys", type=int, nargs="+", default=[10_000, 1_000_000], help="sizes of the bucket")
    parser.add_argument("--every", type=int, default=5, help="seconds between rounds beside writers (default: 5)")
    parser.add_argument("--turns", type=int, default=3, help="measurements of each figure (default: 3)")
    arguments = parser.parse_args()
    columns = ["Keys", "Snapshot, ms", "Slowest, ms", "Longest write, ms", "Alone, ms", "Round, CPU ms", "Writers"]
    print(f"| {' | '.join(columns)} |\n{'|---' * len(columns)}|")
    for count in arguments.keys:
        with tempfile.TemporaryDirectory() as directory:
            cluster = Torc(Server(arguments.torc, {"memory": "512MiB"}), Path(directory), 3)
            try:
                cluster.create()
                batches.write(cluster, range(count), len(VALUE))
                cluster.settle(60)
                keys = batches.keys(range(count))
                figures = [write_delay(cluster, keys, arguments.turns), round_cpu(cluster, keys)]
                figures.append(writer_ratio(cluster, keys, arguments.turns, arguments.every))
                print(f"| {count} | {' | '.join(figures)} |", flush=True)
            except BenchError as error:
                raise SystemExit(str(error)) from None
            finally:
                cluster.kill()


if __name__ == "__main__":
    main()
