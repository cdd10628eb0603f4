"""Rows for costs that must follow the data: joins with many buckets or partitions, and filling a new node."""

import time
from functools import partial

import batches
from clusters import HOST, Torc, run
from data_rows import WORK_SECONDS_MAX, call, replace, timed, torc_row
from rows import SETTLE_SECONDS_MAX, Bench, Result, Stage

FILL_VALUE_BYTES = 100


def wait_until_synced(bench: Bench) -> None:
    cluster = bench.cluster
    admin = f"--admin={HOST}:{cluster.nodes[0].admin_port}"
    command = [cluster.server.binary, "status", "--until=synced", f"--timeout={WORK_SECONDS_MAX}s", admin]
    run(command, cluster.directory, WORK_SECONDS_MAX)


def join(buckets: int, bench: Bench) -> Result:
    """Adds a node to a cluster with a key in each of `buckets`. Includes the comparisons that follow a ring change."""
    cluster, first = bench.cluster, bench.cluster.nodes[0]
    assert isinstance(cluster, Torc)
    for number in range(round(buckets * bench.scale.factor)):
        call(first.admin_port, f"/buckets/b{number}", "PUT", {})
        call(first.port, f"/kv/b{number}/key", "PUT", "value")
    wait_until_synced(bench)
    metrics, before = cluster.metrics(), bench.begin()
    result = timed(bench, "the join", cluster.add_node, cluster.is_ready)
    wait_until_synced(bench)
    return result | {
        "cpu_seconds": cluster.counters().since(before).cpu_seconds,
        "peer_bytes": (cluster.metrics() - metrics)["torc_peer_bytes_total"],
    }


def after_forming(bench: Bench) -> Result:
    """Measures idle nodes from the moment at which they serve. An operation is one second of one node."""
    cluster = bench.cluster
    metrics, before = cluster.metrics(), bench.begin()
    time.sleep(bench.scale.seconds(15))
    used = cluster.counters().since(before)
    node_seconds = used.seconds * len(cluster.nodes)
    return {
        "idle_cpu_percent": 100 * used.cpu_seconds / node_seconds,
        "peer_bytes": (cluster.metrics() - metrics)["torc_peer_bytes_total"] / node_seconds,
        "peak_rss_mib": bench.peak_memory_mib(),
    }


def fill(bench: Bench) -> Result:
    """Replaces one of three nodes. `cpu_us` is that of all nodes for each key."""
    batches.write(bench.cluster, range(bench.keys), FILL_VALUE_BYTES)
    bench.cluster.settle(SETTLE_SECONDS_MAX)
    result = replace(bench)
    return result | {"keys": bench.keys, "cpu_us": result["cpu_seconds"] * 1e6 / bench.keys}


once = partial(torc_row, once=True)

STAGES = [
    Stage("large", [once("join-500", "a fourth node joins, 500 buckets of one key", partial(join, 500))], fill=False),
    Stage(
        "large",
        [
            once("partitions-formed", "32,768 empty partitions, just after forming", after_forming),
            once("partitions-join", "a fourth node joins, 32,768 empty partitions", partial(join, 0)),
        ],
        fill=False,
        settings={"partition_bits": "15"},
    ),
    Stage("large", [once("fill-node", "filling a new node, 100-byte values", fill)], keys=1_500_000, fill=False),
]
