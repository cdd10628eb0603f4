"""Rows for job queues and other busy keys. The clients are spread over all nodes, and each waits for its last reply."""

import os
import subprocess
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import busy
from clusters import HOST, BenchError, Torc, Unsupported
from resp_rows import output_of
from rows import Bench, Result, Row, Stage

ROOT = Path(__file__).resolve().parents[2]
# The exit status of scripts/python.sh if it cannot install its packages.
UNAVAILABLE = 69
JOB = "x" * 200
# It uses five shared keys, and a new one that it does not declare.
ENQUEUE = """
local id = redis.call('INCR', KEYS[1])
redis.call('HSET', 'job:' .. id, 'data', ARGV[1])
redis.call('LPUSH', KEYS[2], id)
redis.call('ZADD', KEYS[3], 0, 'marker')
redis.call('XADD', KEYS[4], 'MAXLEN', '~', 10000, '*', 'added', id)
redis.call('HINCRBY', KEYS[5], 'added', 1)
return id
"""
SET = ["SET", "k:__rand_int__", JOB]
SCRIPT = ["EVAL", ENQUEUE, "5", "id", "wait", "marker", "events", "meta", JOB]


def cost(bench: Bench, count: int, client: Callable[[int], object]) -> Result:
    """Runs `client` with the port of each node. Each call completes `count` operations."""
    cluster = bench.cluster
    metrics, before = cluster.metrics(), cluster.counters()
    with ThreadPoolExecutor(len(cluster.nodes)) as pool:
        list(pool.map(client, [node.resp_port for node in cluster.nodes]))
    used, total = cluster.counters().since(before), count * len(cluster.nodes)
    return {
        "per_second": total / used.seconds,
        "cpu_us": used.cpu_seconds * 1e6 / total,
        "written_bytes": used.disk_write_bytes / total,
        "peer_bytes": (cluster.metrics() - metrics)["torc_peer_bytes_total"] / total,
    }


def repeat(command: list[str], clients: int, keys: int, bench: Bench) -> Result:
    count = max(clients, round(3_000 * bench.scale.factor))
    flags = ["-h", HOST, "-c", clients, "-n", count, "-r", keys, "-q"]
    return cost(bench, count, lambda port: output_of("redis-benchmark", "-p", port, *flags, *command))


def set_fields(members: int, bench: Bench) -> Result:
    members, name = min(members, bench.keys), f"hash{members}"
    if bench.first_turn and isinstance(bench.cluster, Torc):
        for first in range(0, members, 10_000):
            fields = [word for at in range(first, min(members, first + 10_000)) for word in (f"{at:012}", "v")]
            request = busy.repeating(partial(busy.commands, 1, ["HSET", name, *fields]), variants=1)
            busy.run(bench.cluster, [busy.Crowd(request, 1, is_resp=True)], 0.001)
        bench.cluster.settle(30)
    return repeat(["HSET", name, "__rand_int__", busy.VALUE], 17, members, bench)


def run_bullmq(queue: str, jobs: int, total: int, port: int) -> None:
    command = [ROOT / "scripts/python.sh", ROOT / "scripts/bench/bullmq_jobs.py", port, queue, jobs, total]
    environment = {**os.environ, "REQUIREMENTS": str(ROOT / "tests/e2e/tests/services/resp/apps/requirements.txt")}
    done = subprocess.run(list(map(str, command)), env=environment, capture_output=True, timeout=600, check=False)
    if done.returncode != 0:
        raise (Unsupported if done.returncode == UNAVAILABLE else BenchError)(done.stderr.decode()[-300:])


def bullmq(bench: Bench) -> Result:
    jobs, nodes = max(8, round(1_000 * bench.scale.factor)), bench.cluster.nodes
    if bench.first_turn:
        # This installs BullMQ, and loads its scripts.
        run_bullmq("first", 1, 1, nodes[0].resp_port)
    return cost(bench, jobs, partial(run_bullmq, f"queue{next(bench.seeds)}", jobs, jobs * len(nodes)))


def row(name: str, description: str, measure: Callable[[Bench], Result], baseline: str | None = None) -> Row:
    return Row(name, description, measure, on_etcd=False, baseline=baseline)


ROWS = [
    row("queue-set", "SET of new keys from 24 clients", partial(repeat, SET, 8, 10**9)),
    row("queue-script", "a script that enqueues a job, from 24 clients", partial(repeat, SCRIPT, 8, 1), "queue-set"),
    row("queue-bullmq", "BullMQ jobs, from 24 producers to 24 workers", bullmq),
    row("hset-10", "HSET from 51 clients on ten members", partial(set_fields, 10)),
    row("hset-million", "the same on a million members", partial(set_fields, 10**6), "hset-10"),
]
STAGES = [Stage("large", ROWS, keys=10**6, fill=False, bucket={"conflict": "linearizable"}, resp=True)]
