#!/usr/bin/env python3
"""Makes a cluster do what clusters do, while it is profiled (scripts/profile.sh).

    train.py BIN_FOLDER

Requests that come together and alone, of every kind; a node that joins, and one that goes and comes back. Load goes
to loopback only; everything started here is ended here.
"""

import os
import subprocess
import sys
import tempfile

from regress import Bench, Cluster

# Requests a second at which most of them meet an idle node.
ALONE = ["--rate", "1500"]


def create(cluster: Cluster, name: str, conflict: str) -> str:
    torc = os.path.join(cluster.bin, "torc")
    command = [torc, "bucket", "create", name, "--conflict", conflict, "--admin", cluster.admin[0]]
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL, timeout=60)
    return name


def work(bench, cluster):
    def load(mix, *more, seconds=5):
        result = bench.run(cluster.http, mix, "--no-load", *more, seconds=seconds)
        print(f"{' '.join([mix, *more]):40} {result['throughput']:8.0f}/s  errors {result['errors']}", flush=True)

    # Writes the records.
    bench.run(cluster.http, "get=1", seconds=0.1)
    load("put=1")
    load("get=1")
    load("get=1", "-r", "one")
    load("get=6,put=3,delete=1", *ALONE, seconds=10)
    if cluster.durability == "os":
        load("scan=1")
        load("get=1,put=1", "--value-size", "64KiB", "--bucket", create(cluster, "large", "lww"))
        load("get=1,put=1", "--bucket", create(cluster, "siblings", "siblings"), seconds=2)
        load("get=1,cas=1", "--bucket", create(cluster, "atomic", "linearizable"))
        cluster.nodes[1].stop()
        load("get=1,put=1", *ALONE)
        cluster.start(1)
        cluster.add()
        load("get=1,put=1", *ALONE, seconds=10)


def main():
    with tempfile.TemporaryDirectory(prefix="torc-train-") as folder:
        bench = Bench(sys.argv[1], folder)
        for durability in ["os", "fsync"]:
            cluster = Cluster(sys.argv[1], folder, durability)
            try:
                work(bench, cluster)
                # A profile is written by a process that ends by itself.
                for node in cluster.nodes:
                    node.stop()
            finally:
                cluster.kill()


if __name__ == "__main__":
    main()
