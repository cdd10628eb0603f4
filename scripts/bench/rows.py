"""The rows of the benchmark, and how each is measured.

Rows are grouped into stages. A stage starts one cluster and loads its keys once, and its rows run in order.
"""

import contextlib
import itertools
import json
import math
import random
import subprocess
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import partial
from http.client import HTTPConnection
from typing import Any

import counters
from clusters import BUCKET, HOST, BenchError, Cluster, Unsupported, spawn, tail

Result = dict[str, Any]

REPLICAS = 3
KEYS_PER_PREFIX = 10
WARM_UP_SECONDS = 3
LOAD_SECONDS_MAX = 1800
# Write rows with large values draw from this many keys, so that almost every write creates one.
NEW_KEYS = 100_000_000
WATCH_SAMPLES = 200
WATCH_WAIT_SECONDS = 5


@dataclass(frozen=True)
class Scale:
    """Shrinks a run for smoke tests, or fixes its number of keys and its duration."""

    factor: float = 1
    fixed_keys: int | None = None
    fixed_seconds: float | None = None

    def keys(self, full: int) -> int:
        return self.fixed_keys or max(100, round(full * self.factor / KEYS_PER_PREFIX) * KEYS_PER_PREFIX)

    def nodes(self, full: int) -> int:
        return REPLICAS + math.ceil((full - REPLICAS) * self.factor)

    def wait(self, full: float) -> float:
        return max(1, full * self.factor)

    def seconds(self, full: float) -> float:
        return self.fixed_seconds or self.wait(full)


@dataclass(frozen=True)
class Load:
    """One run of the load generator."""

    mix: str
    seconds: float = 8
    connections: int = 64
    value_bytes: int = 1024
    # Number of keys to draw from, if not the stage's.
    keys: int | None = None
    flags: tuple[str, ...] = ()


class Bench:
    """Measures one running cluster."""

    def __init__(self, cluster: Cluster, generator: str, scale: Scale, keys: int) -> None:
        self.cluster, self.generator, self.scale, self.keys = cluster, generator, scale, keys
        # Each run draws different keys. Otherwise it would find them in the caches that the last run filled.
        self.seeds = itertools.count(1)

    @contextlib.contextmanager
    def generate(self, load: Load, seconds: float, *flags: str) -> Iterator[Result]:
        """Runs the load generator in the background, and fills in the yielded report when it has finished."""
        directory = self.cluster.directory
        output, log = directory / "load.json", directory / "load.log"
        options = {
            "target": self.cluster.target + "=" + ",".join(f"{HOST}:{node.port}" for node in self.cluster.nodes),
            "bucket": BUCKET,
            "mix": load.mix,
            "records": load.keys or self.keys,
            "keys-per-prefix": KEYS_PER_PREFIX,
            "value-size": load.value_bytes,
            "connections": load.connections,
            "duration": f"{round(seconds * 1000)}ms",
            "warm-up": "0s",
            "seed": next(self.seeds),
            "json": output,
        }
        command = [self.generator, "bench", "run", *(f"--{name}={value}" for name, value in options.items())]
        log.unlink(missing_ok=True)
        process = spawn([*command, *load.flags, *flags], log, directory)
        report: Result = {}
        try:
            yield report
            process.wait(seconds + (120 if "--no-load" in flags else LOAD_SECONDS_MAX))
        except subprocess.TimeoutExpired:
            raise BenchError("the load generator timed out") from None
        finally:
            process.kill()
            process.wait()
        if process.returncode != 0:
            raise BenchError(f"the load generator exited with status {process.returncode}:\n{tail(log)}")
        report.update(json.loads(output.read_text()))

    def run(self, load: Load, seconds: float, *flags: str) -> Result:
        with self.generate(load, seconds, *flags) as report:
            pass
        return report

    def begin(self) -> counters.Counters:
        for pid in self.cluster.pids():
            counters.reset_peak_memory(pid)
        return self.cluster.counters()

    def peak_memory_mib(self) -> float:
        return max(map(counters.peak_memory_mib, self.cluster.pids()))

    def fill(self) -> Result:
        """Writes every key once."""
        load, before = Load("get=1"), self.begin()
        report = self.run(load, 0.001)
        used = self.cluster.counters().since(before)
        result = self.describe(load, report["phases"]["load"], used)
        return result | amplification(used, self.keys * load.value_bytes)

    def describe(self, load: Load, totals: Result, used: counters.Counters) -> Result:
        succeeded = totals["operations"] - totals["errors"]
        result = summarize(totals) | {
            "keys": load.keys or self.keys,
            "value_bytes": load.value_bytes,
            "connections": load.connections,
            "peak_rss_mib": self.peak_memory_mib(),
        }
        if succeeded:
            result["cpu_us"] = used.cpu_seconds * 1e6 / succeeded
            result["threads"] = thread_costs(used, 1e6 / succeeded)
        return result

    def measure(self, load: Load, *, warm_up: bool = True, idle_cores: float | None = None) -> Result:
        """Runs a load. The counters span exactly the generator's process, so the warm-up is a separate run."""
        if warm_up:
            self.run(load, self.scale.wait(WARM_UP_SECONDS), "--no-load")
        before = self.begin()
        report = self.run(load, self.scale.seconds(load.seconds), "--no-load")
        used = self.cluster.counters().since(before)
        result = self.describe(load, report, used)
        result["generator_cpu_us"] = report["instrument"]["cpu_us_per_operation"]
        if report.get("scans") == "batch_get":
            result["note"] = "no range scans: each scan was a batch of gets"
        succeeded = result["succeeded"]
        if not succeeded:
            return result
        if idle_cores is not None:
            result["cpu_us_net"] = (used.cpu_seconds - idle_cores * used.seconds) * 1e6 / succeeded
        if load.mix in ("get=1", "prefix=1"):
            result["logical_read_bytes"] = used.logical_read_bytes / succeeded
            result["disk_read_bytes"] = used.disk_read_bytes / succeeded
            result["disk_reads"] = None if used.device_reads is None else used.device_reads / succeeded
        if load.mix == "put=1":
            result["mb_per_second"] = result["per_second"] * load.value_bytes / 1e6
            result |= amplification(used, succeeded * load.value_bytes)
            # Compaction that a run leaves behind is part of its cost.
            if not self.cluster.settle(self.scale.wait(15)):
                result["note"] = "compaction had not finished when the settled amplification was taken"
            settled = amplification(self.cluster.counters().since(before), succeeded * load.value_bytes)
            result["amplification_settled"] = settled["amplification"]
        return result

    def require_range_scans(self) -> None:
        if not self.cluster.has_range_scans:
            raise Unsupported("the bucket has no ordered index")


def summarize(totals: Result) -> Result:
    return {
        "seconds": totals["seconds"],
        "succeeded": totals["operations"] - totals["errors"],
        "per_second": totals["throughput"],
        "p50_ms": totals["latency_us"]["p50"] / 1000,
        "p99_ms": totals["latency_us"]["p99"] / 1000,
        "errors": totals["errors"],
        "refused": totals["refused"],
        "unknown_outcomes": totals["unknown_outcomes"],
        "reasons": totals.get("reasons", {}),
        "missing": totals["missing"],
    }


def amplification(used: counters.Counters, value_bytes: int) -> Result:
    stored = REPLICAS * value_bytes
    return {
        "amplification": used.disk_write_bytes / stored,
        "amplification_device": None if used.device_write_bytes is None else used.device_write_bytes / stored,
    }


def thread_costs(used: counters.Counters, factor: float) -> Result:
    names = used.cpu_by_thread_name()
    exited = used.cpu_seconds - sum(total for total, _ in names.values())
    costs = {name: {"all": total * factor, "busiest": busiest * factor} for name, (total, busiest) in names.items()}
    return costs | {"(exited)": {"all": max(0, exited) * factor, "busiest": None}}


def idle(bench: Bench) -> Result:
    # Leaves out the work that follows a join or a load.
    time.sleep(bench.scale.wait(5))
    before = bench.begin()
    time.sleep(bench.scale.seconds(10))
    used = bench.cluster.counters().since(before)
    percent_per_node = 100 / used.seconds / len(bench.cluster.nodes)
    return {
        "seconds": used.seconds,
        "idle_cpu_percent": used.cpu_seconds * percent_per_node,
        "idle_threads": thread_costs(used, percent_per_node),
        "peak_rss_mib": bench.peak_memory_mib(),
    }


def put_without_idle_cost(bench: Bench) -> Result:
    resting = idle(bench)
    idle_cores = resting["idle_cpu_percent"] / 100 * len(bench.cluster.nodes)
    return resting | bench.measure(Load("put=1"), idle_cores=idle_cores)


def cached(load: Load, bench: Bench) -> Result:
    """Measures a load with the SST and blob files in the page cache."""
    if load.mix == "prefix=1":
        bench.require_range_scans()
    counters.preload(counters.data_files(bench.cluster.directory))
    return bench.measure(load)


def evicted(bench: Bench) -> Result:
    """Drops the SST and blob files from the page cache. The reads bring part of them back."""
    files = counters.data_files(bench.cluster.directory)
    counters.evict(files)
    result = bench.measure(Load("get=1"), warm_up=False)
    return result if files else result | {"note": "there were no SST or blob files to evict"}


def large_values(value_bytes: int, bench: Bench) -> Result:
    return bench.measure(Load("put=1", 30, 16, value_bytes, NEW_KEYS), warm_up=False)


def watch(bench: Bench) -> Result:
    """Measures the time from the acknowledgement of a PUT to the response of a prefix watcher on another node."""
    bench.require_range_scans()
    page = f"/kv/{BUCKET}?prefix=watched/&values=true"
    delays_ms: list[float] = []
    missed = 0
    with contextlib.ExitStack() as stack:
        nodes = [
            stack.enter_context(contextlib.closing(HTTPConnection(HOST, node.port, timeout=2 * WATCH_WAIT_SECONDS)))
            for node in bench.cluster.nodes
        ]
        for key in range(KEYS_PER_PREFIX):
            exchange(nodes[0], "PUT", f"/kv/{BUCKET}/watched/{key}", "initial", 204)
        bench.begin()
        deadline = time.monotonic() + bench.scale.seconds(8)
        for sample in range(WATCH_SAMPLES):
            watcher, writer = random.sample(nodes, 2)
            etag = exchange(watcher, "GET", page, None, 200)
            watcher.request("GET", f"{page}&wait={WATCH_WAIT_SECONDS}s", headers={"If-None-Match": etag})
            # Lets the watcher block. The jitter keeps the write from locking step with a timer in the server.
            time.sleep(random.uniform(0.02, 0.06))
            value = f"change-{sample}."
            exchange(writer, "PUT", f"/kv/{BUCKET}/watched/{sample % KEYS_PER_PREFIX}", value, 204)
            acknowledged = time.monotonic()
            response = watcher.getresponse()
            if value.encode() in response.read():
                delays_ms.append((time.monotonic() - acknowledged) * 1000)
            else:
                missed += 1
            if time.monotonic() > deadline:
                break
    if not delays_ms:
        raise BenchError(f"the watcher missed all {missed} changes")
    delays_ms.sort()
    return {
        "succeeded": len(delays_ms),
        "p50_ms": delays_ms[math.ceil(len(delays_ms) * 0.5) - 1],
        "p99_ms": delays_ms[math.ceil(len(delays_ms) * 0.99) - 1],
        "errors": missed,
        "reasons": {"response without the change": missed} if missed else {},
        "peak_rss_mib": bench.peak_memory_mib(),
    }


def exchange(connection: HTTPConnection, method: str, path: str, body: str | None, status: int) -> str:
    """Sends a request that must get this status, and returns the response's ETag."""
    connection.request(method, path, body and body.encode())
    response = connection.getresponse()
    text = response.read()
    if response.status != status:
        raise BenchError(f"{method} {path} returned {response.status}: {text[:200]!r}")
    return response.getheader("ETag", "")


def failover(bench: Bench) -> Result:
    """Writes one key every 5 ms while a node is killed, and reports the worst of the cluster's victims.

    With many keys, writes that avoid the dead node would hide the gap. With 64 connections and this deadline, one
    is always free to send the next write, so requests that hang do not lengthen the gap.
    """
    load = Load("put=1", keys=1, flags=("--rate=200", "--deadline=250ms"))
    seconds = max(6, bench.scale.seconds(8))
    reports = {}
    for victim in bench.cluster.victims():
        with bench.generate(load, seconds, "--no-load") as report:
            time.sleep(2)
            victim.kill()
        reports[victim.name] = report
        bench.cluster.start_node(victim)
        bench.cluster.wait_until(f"{victim.name} to restart", bench.cluster.is_ready)
    gaps = {name: report["longest_gap_ms"] for name, report in reports.items()}
    worst = max(gaps, key=lambda name: gaps[name])
    return summarize(reports[worst]) | {"gap_ms": gaps[worst], "gap_ms_by_victim": gaps}


@dataclass(frozen=True)
class Row:
    name: str
    description: str
    measure: Callable[[Bench], Result]
    on_etcd: bool = True


@dataclass(frozen=True)
class Stage:
    # The group that selects its rows: small, large, linearizable or extra.
    group: str
    rows: list[Row]
    keys: int = 20_000
    # Whether to write the keys before the first row, and under which name to report that.
    fill: bool = True
    fill_row: str | None = None
    nodes: int = 3
    bucket: dict[str, Any] = field(default_factory=dict)


def row(name: str, description: str, load: Load, *, on_etcd: bool = True) -> Row:
    return Row(name, description, partial(cached, load), on_etcd)


LARGE = 1_400_000
SUSTAINED_PUT = Load("put=1", 30)
# etcd visits every key after the start of a scan to count them, which takes seconds on the large set under load.
YCSB_E = Load("scan=95,insert=5", flags=("--distribution=zipfian", "--deadline=30s"))

STAGES = [
    Stage("small", [Row("idle", "idle, empty", idle)], fill=False),
    Stage(
        "small",
        [
            row("get", "GET, 1 KiB, 20,000 keys", Load("get=1")),
            row("put", "PUT, 1 KiB, 20,000 keys", Load("put=1")),
            row("ycsb-e", "YCSB E, 20,000 keys", YCSB_E),
        ],
    ),
    Stage(
        "small",
        [row("put-unordered", "PUT, 20,000 keys, without the ordered index", Load("put=1"), on_etcd=False)],
        bucket={"ordered": False},
    ),
    Stage(
        "large",
        [
            Row("idle-large", "idle, 1.4 million keys", idle),
            row("get-large", "GET, 1.4 million keys, files in the page cache", Load("get=1")),
            row("get-latency", "GET, 1.4 million keys, one connection", Load("get=1", 4, 1)),
            row("prefix-latency", "ten-key prefix scan, 1.4 million keys, one connection", Load("prefix=1", 4, 1)),
            Row("watch", "from a PUT to a prefix watcher on another node, 1.4 million keys", watch, on_etcd=False),
            Row("get-evicted", "GET, 1.4 million keys, files evicted at the start", evicted, on_etcd=False),
            row("ycsb-e-large", "YCSB E, 1.4 million keys", YCSB_E),
            row("put-large", "PUT, 1.4 million keys, 30 s", SUSTAINED_PUT),
        ],
        keys=LARGE,
        fill_row="load-large",
    ),
    Stage("large", [Row("put-64k", "PUT, 64 KiB, 16 connections, 30 s", partial(large_values, 64 << 10))], fill=False),
    Stage("large", [Row("put-1m", "PUT, 1 MB, 16 connections, 30 s", partial(large_values, 1_000_000))], fill=False),
    *(
        Stage(
            "large",
            [Row(f"nodes-{nodes}", f"idle, then PUT, on {nodes} nodes", put_without_idle_cost, on_etcd=False)],
            fill=False,
            nodes=nodes,
        )
        for nodes in (3, 10, 30)
    ),
    Stage(
        "extra",
        [row("put-large-unordered", "PUT, 1.4 million keys, without the ordered index", SUSTAINED_PUT, on_etcd=False)],
        keys=LARGE,
        fill_row="load-large-unordered",
        bucket={"ordered": False},
    ),
    Stage(
        "linearizable",
        [
            row("cas", "read, then compare-and-set, 10,000 keys", Load("cas=1", 10)),
            row("get-linearizable", "linearizable GET, 10,000 keys", Load("get=1", 10)),
            row("incr", "increment, 10,000 keys (etcd: by compare-and-set)", Load("incr=1", 10)),
            row("incr-hot", "increment, one key", Load("incr=1", 10, keys=1)),
            Row("failover", "writes to one key while each torc node, or etcd's leader, is killed", failover),
        ],
        keys=10_000,
        bucket={"conflict": "linearizable"},
    ),
]
