#!/usr/bin/env python3
"""Measures how a join's cost grows with the number of buckets: three nodes, one key per bucket, then a fourth node."""

import argparse
import tempfile
from pathlib import Path

from clusters import BenchError, Node, Torc, free_ports, request


def peak_mib(pid: int) -> int:
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith("VmHWM:")) >> 10


def put(port: int, path: str, body: object) -> None:
    status, response = request(port, path, "PUT", body)
    if status >= 300:
        raise BenchError(f"PUT {path}: {status} {response.decode()}")


def measure(binary: str, directory: Path, buckets: int, partition_bits: int) -> str:
    cluster = Torc(binary, directory, 3, [f"partition_bits={partition_bits}"], {})
    try:
        cluster.start()
        first, before = cluster.nodes[0], cluster.counters()
        # `default` and `bench` exist already.
        for number in range(3, buckets + 1):
            put(first.admin_port, f"/buckets/b{number}", {})
            put(first.port, f"/kv/b{number}/key", "value")
        created = cluster.counters()
        port, admin_port, peer_port = free_ports(3)
        cluster.nodes.append(Node("node-4", port, admin_port, peer_port))
        cluster.start_node(cluster.nodes[3])
        cluster.wait_until("the join", cluster.is_ready, seconds_max=1800)
        join = cluster.counters().since(created)
        peak = max(peak_mib(pid) for pid in cluster.pids())
        return f"| {buckets} | {created.since(before).cpu_seconds:.1f} | {join.cpu_seconds:.1f} | {peak} |"
    finally:
        cluster.kill()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary")
    parser.add_argument("--buckets", type=int, nargs="+", default=[100, 1000])
    parser.add_argument("--partition-bits", type=int, default=10)
    arguments = parser.parse_args()
    print("| Buckets | Creating them, CPU s | Join, CPU s | Peak memory per node, MiB |\n|---|---|---|---|")
    for buckets in arguments.buckets:
        with tempfile.TemporaryDirectory(prefix="torc-bench-") as directory:
            print(measure(arguments.binary, Path(directory), buckets, arguments.partition_bits), flush=True)


if __name__ == "__main__":
    main()
