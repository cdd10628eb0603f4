#!/usr/bin/env python3
"""Runs the workload that scripts/profile.sh profiles.

    train.py TORC_BINARY

It sends requests of every kind, under load and to idle nodes, while one node restarts and another joins.
"""

import sys
import tempfile
from pathlib import Path

from clusters import BUCKET, Node, Server, Torc, run
from rows import Bench, Load, Scale

KEYS = 50_000
# At this rate, most requests meet an idle node.
LIGHT = "--rate=1500"


def stop(node: Node) -> None:
    """Stops a node gracefully, so that it writes its profile."""
    if node.process:
        node.process.terminate()
        node.process.wait(60)
    node.kill()


def work(bench: Bench, cluster: Torc) -> None:
    def load(mix: str, *flags: str, seconds: float = 5, value_bytes: int = 1024, conflict: str = "") -> None:
        if conflict:
            command = [cluster.server.binary, "bucket", "create", conflict, f"--conflict={conflict}"]
            run([*command, f"--admin=127.0.0.1:{cluster.nodes[0].admin_port}"], cluster.directory, 60)
        result = bench.run(Load(mix, value_bytes=value_bytes, bucket=conflict or BUCKET), seconds, "--no-load", *flags)
        print(f"{' '.join([mix, *flags]):40} {result['throughput']:8.0f}/s  errors {result['errors']}", flush=True)

    bench.fill()
    load("put=1")
    load("get=1")
    load("get=1", "-r", "one")
    load("get=6,put=3,delete=1", LIGHT, seconds=10)
    if cluster.server.settings["durability"] == "os":
        load("scan=1")
        load("get=1,put=1", value_bytes=64 << 10, conflict="lww")
        load("get=1,put=1", seconds=2, conflict="siblings")
        load("get=1,cas=1", conflict="linearizable")
        stop(cluster.nodes[1])
        load("get=1,put=1", LIGHT)
        cluster.start()
        cluster.add_node()
        cluster.wait_until("the join", cluster.is_ready)
        load("get=1,put=1", LIGHT, seconds=10)


def main() -> None:
    if len(sys.argv) != 2:
        raise SystemExit(__doc__)
    for durability in ("os", "fsync"):
        with tempfile.TemporaryDirectory(prefix="torc-train-") as directory:
            cluster = Torc(Server(sys.argv[1], {"durability": durability}), Path(directory), 3)
            try:
                cluster.create()
                work(Bench(cluster, sys.argv[1], Scale(), KEYS), cluster)
                for node in cluster.nodes:
                    stop(node)
            finally:
                cluster.kill()


if __name__ == "__main__":
    main()
