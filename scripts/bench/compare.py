#!/usr/bin/env python3
"""Two builds of torc in one run: what a change has brought, also on a machine whose speed changes by the minute.

    compare.py OLD_BIN_FOLDER NEW_BIN_FOLDER

A cluster of each runs all the time, and the new build's load goes to one and to the other in turns of BENCH_SECONDS.
Printed last are the medians of the turns, and the median of new / old within a turn. Both get half of the old one's
greatest rate in the open loop. Load goes to loopback only; everything started here is ended here.
"""

import argparse
import contextlib
import statistics
import tempfile

from regress import Bench, Cluster

FIGURES = ["per_second", "servers_cpu_us", "p50_us", "p99_us", "commit_batch"]


def in_turns(bench, clusters, turns, load):
    """For each turn, the rows of the old and of the new cluster. Neither is always the first."""
    pairs = []
    for turn in range(turns):
        order = sorted(clusters.items(), reverse=turn % 2 == 0)
        rows = {name: bench.measure(f"{name} {load[0]}", cluster, cluster.http, *load) for name, cluster in order}
        pairs.append((rows["old"], rows["new"]))
    return pairs


def report(load, pairs):
    print(f"\n{' '.join(load):24} {'old':>9} {'new':>9} new / old")
    for figure in FIGURES:
        both = [(old[figure], new[figure], new[figure] / old[figure]) for old, new in pairs if old.get(figure)]
        if both:
            print("  {:22} {:9.1f} {:9.1f} {:9.2f}".format(figure, *map(statistics.median, zip(*both))))


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("old")
    parser.add_argument("new")
    parser.add_argument("--turns", type=int, choices=range(1, 101), default=9, metavar="COUNT")
    parser.add_argument("--durability", choices=["os", "fsync"], default="os")
    arguments = parser.parse_args()
    results = {}
    with tempfile.TemporaryDirectory(prefix="torc-compare-") as folder, contextlib.ExitStack() as ends:
        bench, clusters = Bench(arguments.new, folder), {}
        for name, bin_folder in [("old", arguments.old), ("new", arguments.new)]:
            cluster = clusters[name] = Cluster(bin_folder, tempfile.mkdtemp(dir=folder), arguments.durability)
            ends.callback(cluster.kill)
            # Writes the records, and gets them into memory.
            bench.run(cluster.http, "get=1")
        for mix in ["get=1", "put=1"]:
            closed = results[mix,] = in_turns(bench, clusters, arguments.turns, (mix,))
            half = statistics.median(old["per_second"] for old, _ in closed) / 2
            load = (mix, "--rate", f"{half:.0f}")
            results[load] = in_turns(bench, clusters, arguments.turns, load)
    for load, pairs in results.items():
        report(load, pairs)


if __name__ == "__main__":
    main()
