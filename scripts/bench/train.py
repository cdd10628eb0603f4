#!/usr/bin/env python3
"""Runs the workload that scripts/profile.sh profiles.

    train.py TORC_BINARY

It sends requests of every kind, under load and to idle nodes, while one node restarts and another joins.
It needs redis-cli and redis-benchmark (`make services`).
"""

import sys
import tempfile
from collections.abc import Callable
from pathlib import Path

import batches
import data_rows
import machine_rows
import queue_rows
import resp_rows
from clusters import BUCKET, Node, Server, Torc
from rows import Bench, Load, Scale, changes_consumer

KEYS = 50_000
# At this rate, most requests meet an idle node.
LIGHT = "--rate=1500"


class ZonedTorc(Torc):
    """Each node is in a zone of its own, so that it sends compact frames and compressed values."""

    def start_node(self, node: Node) -> None:
        node.flags = ["--zone", node.name]
        super().start_node(node)


def stop(node: Node) -> None:
    """Stops a node gracefully, so that it writes its profile."""
    if node.process:
        node.process.terminate()
        node.process.wait(60)
    node.kill()


def load(bench: Bench, what: Load, *flags: str) -> None:
    result = bench.run(what, what.seconds, "--no-load", *flags)
    name = " ".join([what.bucket, what.mix, *flags])
    print(f"{name:50} {result['throughput']:8.0f}/s  errors {result['errors']}", flush=True)


def bucket(cluster: Torc, name: str, **settings: str) -> str:
    data_rows.call(cluster.nodes[0].admin_port, f"/buckets/{name}", "PUT", settings)
    cluster.wait_until(f"the bucket {name}", lambda: cluster.is_ready(name))
    return name


def common_requests(bench: Bench, cluster: Torc) -> None:
    bench.fill()
    load(bench, Load("put=1", 5))
    load(bench, Load("get=1", 5))
    load(bench, Load("get=1", 3), "-r", "one")
    load(bench, Load("get=6,put=3,delete=1", 10), LIGHT)
    registers = bucket(cluster, "registers", conflict="linearizable")
    load(bench, Load("get=1,cas=2", 6, keys=KEYS // 10, bucket=registers))
    accounts = bucket(cluster, "accounts", conflict="linearizable")
    load(bench, Load("transfer=1", 6, keys=KEYS // 10, bucket=accounts))


def other_requests(bench: Bench, cluster: Torc) -> None:
    load(bench, Load("scan=1,prefix=4", 5))
    load(bench, Load("get=1,put=1", 3, value_bytes=64 << 10, bucket=bucket(cluster, "large")))
    load(bench, Load("get=1,put=1", 2, bucket=bucket(cluster, "carts", conflict="siblings")))
    load(bench, Load("incr=1", 3, keys=100, bucket=bucket(cluster, "counters", conflict="linearizable")))
    machine_rows.put_documents(Bench(cluster, bench.generator, Scale(fixed_seconds=2), KEYS))
    batches.write(cluster, range(KEYS), 1024)
    batches.read_everywhere(cluster, KEYS)
    data_rows.restore(bench)
    for _, test, pipeline in resp_rows.TESTS:
        resp_rows.on_torc(test, pipeline, Bench(cluster, bench.generator, Scale(fixed_seconds=2), KEYS // 10))
    data_rows.call(cluster.nodes[0].admin_port, f"/buckets/{BUCKET}", "PUT", {"changes": "256MiB"})
    load(bench, Load("put=1", 1))
    changes_consumer(Bench(cluster, bench.generator, Scale(fixed_seconds=3), KEYS))


def busy_keys(bench: Bench, _cluster: Torc) -> None:
    """Database 1 is created as a linearizable bucket."""
    queue_rows.repeat(["--dbnum", "1", *queue_rows.SCRIPT], 8, 1, bench)
    queue_rows.repeat(["--dbnum", "1", "HSET", "hash", "__rand_int__", queue_rows.JOB], 8, KEYS, bench)


def membership_changes(bench: Bench, cluster: Torc) -> None:
    stop(cluster.nodes[1])
    load(bench, Load("get=1,put=1", 5), LIGHT)
    cluster.start()
    cluster.add_node()
    cluster.wait_until("the join", cluster.is_ready)
    load(bench, Load("get=1,put=1", 10), LIGHT)


def train(kind: type[Torc], binary: str, settings: dict[str, str], *parts: Callable[[Bench, Torc], None]) -> None:
    with tempfile.TemporaryDirectory(prefix="torc-train-") as directory:
        cluster = kind(Server(binary, settings), Path(directory), 3)
        cluster.serves_resp = True
        try:
            cluster.create()
            bench = Bench(cluster, binary, Scale(), KEYS)
            for part in parts:
                part(bench, cluster)
            cluster.stop()
        finally:
            cluster.kill()


def main() -> None:
    if len(sys.argv) != 2:
        raise SystemExit(__doc__)
    train(Torc, sys.argv[1], {"durability": "fsync"}, common_requests, busy_keys)
    # With this memory, most reads miss the record cache. Larger machines have several shards.
    settings = {"durability": "os", "memory": "256MiB", "shards": "4"}
    train(ZonedTorc, sys.argv[1], settings, common_requests, other_requests, membership_changes)


if __name__ == "__main__":
    main()
