"""The rows of the benchmark, and how each is measured.

Rows are grouped into stages. A stage starts one cluster per subject and loads its keys once, and its rows run in order.
"""

import contextlib
import itertools
import json
import math
import random
import resource
import selectors
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import cache, partial
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import batches
import counters
from batches import KEYS_PER_PREFIX
from clusters import BUCKET, HOST, BenchError, Cluster, SecureTorc, Torc, Unsupported, request, spawn, tail

Result = dict[str, Any]

REPLICAS = 3
SMALL = 20_000
LARGE = 1_700_000
LOAD_SECONDS_MAX = 1800
SETTLE_SECONDS_MAX = 600
# Write rows with large values draw from this many keys, so that almost every write creates one.
NEW_KEYS = 100_000_000
WATCH_SAMPLES = 200
WATCH_WAIT_SECONDS = 5
CHANGES = f"/kv/{BUCKET}/_changes"
IDLE_CONSUMERS = 1000
# The length of a long poll in both clients.
CONSUMER_WAIT_SECONDS = 10
CATCH_UP_SECONDS_MAX = 20


@cache
def key_flags(generator: str) -> list[str]:
    """Selects YCSB's key names, which batches.py writes too. Older generators have no others."""
    usage = subprocess.run([generator, "bench", "run", "--help"], capture_output=True, timeout=60, check=False).stdout
    return ["--plain-keys"] if b"--plain-keys" in usage else []


@dataclass(frozen=True)
class Scale:
    """Shrinks a run for smoke tests, or fixes its number of keys, its duration and the rate of the fault rows."""

    factor: float = 1
    fixed_keys: int | None = None
    fixed_seconds: float | None = None
    fixed_rate: int | None = None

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
    warm_up_seconds: float = 1
    bucket: str = BUCKET


class Bench:
    """Measures one running cluster."""

    def __init__(self, cluster: Cluster, generator: str, scale: Scale, keys: int) -> None:
        self.cluster, self.generator, self.scale, self.keys = cluster, generator, scale, keys
        # Each run draws different keys. Otherwise it would find them in the caches that the last run filled.
        self.seeds = itertools.count(1)
        # Only a row's first turn warms up.
        self.first_turn = True
        self.has_read_all = False
        # The largest resident memory of a node before the last `begin`.
        self.earlier_peak_mib = 0.0
        # A second cluster, which lasts for the turns of a row.
        self.companion: Bench | None = None
        self.row_resources = contextlib.ExitStack()

    @contextlib.contextmanager
    def another(self, keys: int, kind: type[Torc] = Torc, bucket: dict[str, Any] | None = None) -> Iterator["Bench"]:
        """Runs an empty cluster of the same server."""
        with tempfile.TemporaryDirectory(prefix="torc-bench-") as directory:
            cluster = kind(self.cluster.server, Path(directory), len(self.cluster.nodes), bucket)
            try:
                cluster.create()
                yield Bench(cluster, self.generator, self.scale, keys)
            finally:
                cluster.kill()

    @contextlib.contextmanager
    def generate(self, load: Load, seconds: float, *flags: str) -> Iterator[Result]:
        """Runs the load generator in the background, and fills in the yielded report when it has finished."""
        directory = self.cluster.directory
        output, log = directory / "load.json", directory / "load.log"
        options = {
            "target": f"{self.cluster.target}={self.cluster.addresses()}",
            "bucket": load.bucket,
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
        command += key_flags(self.generator)
        log.unlink(missing_ok=True)
        process = spawn([*command, *load.flags, *flags], log, directory, **self.cluster.client_environment)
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
        self.earlier_peak_mib = max(self.earlier_peak_mib, self.peak_memory_mib())
        for pid in self.cluster.pids():
            counters.reset_peak_memory(pid)
        return self.cluster.counters()

    def peak_memory_mib(self) -> float:
        return max(map(counters.peak_memory_mib, self.cluster.pids()))

    def fill(self) -> None:
        """Writes every key once."""
        self.run(Load("get=1"), 0.001)
        self.cluster.settle(SETTLE_SECONDS_MAX)

    def after_load(self, before: counters.Counters, value_bytes: int) -> Result:
        """Returns the write amplification of a load that has just ended, and again once compaction has settled."""
        cluster = self.cluster
        result = amplification(cluster.counters().since(before), value_bytes)
        if not cluster.settle(SETTLE_SECONDS_MAX, self.scale.wait(2)):
            result["note"] = "compaction had not finished when the next row began"
        return result | {
            "amplification_settled": amplification(cluster.counters().since(before), value_bytes)["amplification"],
            "disk_mib": max(counters.disk_bytes(cluster.directory / node.name) for node in cluster.nodes) / 2**20,
            # What is still in memtables has not been amplified yet.
            "memtable_mib": cluster.metrics()["torc_rocksdb_memtable_bytes"] / len(cluster.nodes) / 2**20 or None,
            "peak_rss_mib": self.peak_memory_mib(),
        }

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
            result["switches"] = sum(used.switches.values()) / succeeded
            result["threads"] = thread_costs(used, 1e6 / succeeded)
        return result

    def measure(self, load: Load, *, idle_cores: float | None = None) -> Result:
        """Runs a load. The counters span exactly the generator's process, so the warm-up is a separate run."""
        if self.first_turn and load.warm_up_seconds:
            self.run(load, min(load.warm_up_seconds, self.scale.seconds(load.seconds)), "--no-load")
        metrics = self.cluster.metrics()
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
        if metrics:
            added = self.cluster.metrics() - metrics
            result["peer_bytes"] = added["torc_peer_bytes_total"] / succeeded
            result["block_misses"] = added["torc_rocksdb_block_cache_misses_total"] / succeeded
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


def first_write(bench: Bench) -> Result:
    """Writes every key once, with single PUTs."""
    load, before = Load("get=1"), bench.begin()
    report = bench.run(load, 0.001)
    result = bench.describe(load, report["phases"]["load"], bench.cluster.counters().since(before))
    return result | bench.after_load(before, bench.keys * load.value_bytes)


def idle(bench: Bench) -> Result:
    # Leaves out the work that follows a join or a load.
    time.sleep(bench.scale.wait(5) if bench.first_turn else 0)
    before = bench.begin()
    time.sleep(bench.scale.seconds(10))
    used = bench.cluster.counters().since(before)
    percent_per_node = 100 / used.seconds / len(bench.cluster.nodes)
    return {
        "seconds": used.seconds,
        "idle_cpu_percent": used.cpu_seconds * percent_per_node,
        "idle_read_mb_per_second": used.logical_read_bytes / 1e8 * percent_per_node,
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
    if bench.first_turn:
        counters.preload(counters.data_files(bench.cluster.directory))
    return bench.measure(load)


def warm(load: Load, bench: Bench) -> Result:
    """Measures a load after every node has read every key once."""
    if isinstance(bench.cluster, Torc) and not bench.has_read_all:
        batches.read_everywhere(bench.cluster, bench.keys)
        bench.has_read_all = True
    return cached(load, bench)


def on_companion(kind: type[Torc], measure: Callable[[Bench], Result], bench: Bench, *, fill: bool = True) -> Result:
    """Measures a second cluster with few keys, so that it can take turns with the stage's own."""
    if bench.first_turn or not bench.companion:
        another = bench.another(min(SMALL, bench.scale.keys(SMALL)), kind, bench.cluster.bucket)
        bench.companion = bench.row_resources.enter_context(another)
        if fill:
            bench.companion.fill()
    bench.companion.first_turn = bench.first_turn
    return measure(bench.companion)


def evicted(bench: Bench) -> Result:
    """Drops the SST and blob files from the page cache. The reads bring part of them back."""
    files = counters.data_files(bench.cluster.directory)
    counters.evict(files)
    result = bench.measure(Load("get=1", warm_up_seconds=0))
    return result if files else result | {"note": "there were no SST or blob files to evict"}


def large_values(value_bytes: int, bench: Bench) -> Result:
    return bench.measure(Load("put=1", 30, 16, value_bytes, NEW_KEYS, warm_up_seconds=0))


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
            value = f"change-{time.monotonic_ns()}."
            exchange(writer, "PUT", f"/kv/{BUCKET}/watched/{sample % KEYS_PER_PREFIX}", value, 204)
            acknowledged = time.monotonic()
            response = watcher.getresponse()
            if value.encode() in response.read():
                delays_ms.append((time.monotonic() - acknowledged) * 1000)
            else:
                missed += 1
            if time.monotonic() > deadline:
                break
    return summarize_delays(bench, delays_ms, missed)


def summarize_delays(bench: Bench, delays_ms: list[float], missed: int) -> Result:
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


def transfers(bench: Bench, keys: int | None = None) -> Result:
    """Opens the accounts, then measures transfers between them."""
    load = Load("transfer=1", 10, keys=keys)
    if bench.first_turn:
        bench.run(load, 0.001)
    return bench.measure(load)


def current_cursor(bench: Bench) -> str:
    status, body = request(bench.cluster.nodes[0].port, CHANGES, "POST", {})
    if status != 200:
        raise BenchError(f"POST {CHANGES} returned {status}: {body[:200]!r}")
    return str(json.loads(body)["cursor"])


def request_changes(connection: HTTPConnection, cursor: str, wait_seconds: float) -> None:
    body = {"cursor": cursor, "wait": f"{round(wait_seconds * 1000)}ms"}
    connection.request("POST", CHANGES, json.dumps(body).encode(), {"Content-Type": "application/json"})


def receive_changes(connection: HTTPConnection) -> Result:
    response = connection.getresponse()
    text = response.read()
    if response.status != 200:
        raise BenchError(f"POST {CHANGES} returned {response.status}: {text[:200]!r}")
    return dict(json.loads(text))


def connect(stack: contextlib.ExitStack, port: int) -> HTTPConnection:
    return stack.enter_context(contextlib.closing(HTTPConnection(HOST, port, timeout=3 * CONSUMER_WAIT_SECONDS)))


def changes_latency(bench: Bench) -> Result:
    """Measures the time from the acknowledgement of a PUT to the response of a waiting consumer on another node."""
    delays_ms: list[float] = []
    missed = 0
    with contextlib.ExitStack() as stack:
        nodes = [connect(stack, node.port) for node in bench.cluster.nodes]
        bench.begin()
        deadline = time.monotonic() + bench.scale.seconds(8)
        while time.monotonic() < deadline and len(delays_ms) < WATCH_SAMPLES:
            consumer, writer = random.sample(nodes, 2)
            request_changes(consumer, current_cursor(bench), WATCH_WAIT_SECONDS)
            time.sleep(random.uniform(0.02, 0.06))
            value = f"change-{time.monotonic_ns()}"
            exchange(writer, "PUT", f"/kv/{BUCKET}/watched/{value}", value, 204)
            acknowledged = time.monotonic()
            while True:
                page = receive_changes(consumer)
                delay = time.monotonic() - acknowledged
                if any(change.get("value") == value for change in page["changes"]):
                    delays_ms.append(delay * 1000)
                    break
                if delay > WATCH_WAIT_SECONDS / 2:
                    missed += 1
                    break
                # A late replica's entry of the previous key has ended the wait.
                request_changes(consumer, page["cursor"], WATCH_WAIT_SECONDS)
    return summarize_delays(bench, delays_ms, missed)


def changes_idle(bench: Bench) -> Result:
    """Measures what waiting consumers add to the CPU of all nodes, in percent of one core."""
    consumers = max(10, round(IDLE_CONSUMERS * bench.scale.factor))
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    nodes, resting = bench.cluster.nodes, idle(bench)
    cursor, polls = current_cursor(bench), 0
    with contextlib.ExitStack() as stack, selectors.DefaultSelector() as selector:
        for number in range(consumers):
            connection = connect(stack, nodes[number % len(nodes)].port)
            # The first waits differ, which spreads the later polls evenly.
            request_changes(connection, cursor, 1 + CONSUMER_WAIT_SECONDS * number / consumers)
            selector.register(connection.sock, selectors.EVENT_READ, connection)
        time.sleep(1)
        before = bench.begin()
        deadline = time.monotonic() + bench.scale.seconds(CONSUMER_WAIT_SECONDS)
        while (left := deadline - time.monotonic()) > 0:
            for ready, _ in selector.select(left):
                request_changes(ready.data, receive_changes(ready.data)["cursor"], CONSUMER_WAIT_SECONDS)
                polls += 1
        used = bench.cluster.counters().since(before)
    return {
        "seconds": used.seconds,
        "connections": consumers,
        "per_second": polls / used.seconds,
        "added_cpu_percent": used.cpu_seconds * 100 / used.seconds - resting["idle_cpu_percent"] * len(nodes),
        "peak_rss_mib": bench.peak_memory_mib(),
    }


def changes_consumer(bench: Bench) -> Result:
    """Follows the bucket with values during an unthrottled load, and measures how long after it the consumer is done.

    The consumer shares the cores with the nodes, so the rate of writes is below that of `put-changes`.
    """
    # Almost every write has a key of its own, so that the stream cannot merge them.
    load = Load("put=1", keys=NEW_KEYS)
    cursor, delivered, seconds = current_cursor(bench), 0, bench.scale.seconds(load.seconds)
    with contextlib.ExitStack() as stack:
        consumer = connect(stack, bench.cluster.nodes[0].port)

        def read_page(wait_seconds: float) -> bool:
            nonlocal cursor, delivered
            request_changes(consumer, cursor, wait_seconds)
            page = receive_changes(consumer)
            cursor, delivered = page["cursor"], delivered + len(page["changes"])
            return bool(page["more"])

        before, more = bench.begin(), False
        with bench.generate(load, seconds, "--no-load") as report:
            load_end = time.monotonic() + seconds
            while time.monotonic() < load_end:
                more = read_page(0 if more else 0.1)
        stopped = time.monotonic()
        while (more := read_page(0)) and time.monotonic() < stopped + CATCH_UP_SECONDS_MAX:
            pass
    lag_ms = (time.monotonic() - stopped) * 1000
    result = bench.describe(load, report, bench.cluster.counters().since(before))
    result |= {"lag_ms": lag_ms, "delivered_per_write": delivered / max(1, result["succeeded"])}
    return result | {"note": f"the consumer had not caught up after {CATCH_UP_SECONDS_MAX} s"} if more else result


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
        bench.cluster.start()
    gaps = {name: report["longest_gap_ms"] for name, report in reports.items()}
    worst = max(gaps, key=lambda name: gaps[name])
    return summarize(reports[worst]) | {"gap_ms": gaps[worst], "gap_ms_by_victim": gaps}


@dataclass(frozen=True)
class Row:
    name: str
    description: str
    measure: Callable[[Bench], Result]
    on_etcd: bool = True
    on_nginx: bool = False
    on_valkey: bool = False
    # The row that this one is compared with. It is selected with this row, and takes turns with all that name it.
    baseline: str | None = None
    # Whether it has only one turn.
    once: bool = False
    # Whether the later rows of its stage need it. It has only one turn.
    loads: bool = False


@dataclass(frozen=True)
class Stage:
    # The name that selects all its rows.
    group: str
    rows: list[Row]
    keys: int = SMALL
    # Whether to write the keys before the first row.
    fill: bool = True
    nodes: int = 3
    bucket: dict[str, Any] = field(default_factory=dict)
    # Node settings, unless the command line gives others.
    settings: dict[str, str] = field(default_factory=dict)
    # Whether the nodes serve the Redis protocol.
    resp: bool = False
    kind: type[Torc] = Torc


def row(name: str, description: str, load: Load, *, on_etcd: bool = True) -> Row:
    return Row(name, description, partial(cached, load), on_etcd)


SUSTAINED_PUT = Load("put=1", 30)
# etcd visits every key after the start of a scan to count them, which takes seconds on the large set under load.
YCSB_E = Load("scan=95,insert=5", flags=("--distribution=zipfian", "--deadline=30s"))
YCSB_A = partial(cached, Load("get=1,put=1", flags=("--distribution=zipfian",)))
GET = partial(warm, Load("get=1"))
LARGE_MEMORY = {"memory": "4GiB"}

STAGES = [
    Stage("small", [Row("idle", "idle, empty", idle)], fill=False),
    Stage(
        "small",
        [
            Row("get", "GET, 1 KiB, 20,000 keys", GET, on_nginx=True, on_valkey=True),
            row("get-one", "GET with r=one, 20,000 keys", Load("get=1", flags=("-r", "one")), on_etcd=False),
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
            Row("load-large", "first write of 1.7 million keys", first_write, loads=True),
            Row("get-small", "GET, 20,000 keys, on a second cluster", partial(on_companion, Torc, GET), on_etcd=False),
            Row(
                "get-large",
                "GET, 1.7 million keys, warm caches",
                partial(warm, Load("get=1", warm_up_seconds=3)),
                baseline="get-small",
            ),
            Row("get-latency", "GET, 1.7 million keys, one connection", partial(warm, Load("get=1", 4, 1))),
            Row(
                "prefix-latency",
                "ten-key prefix scan, 1.7 million keys, one connection",
                partial(warm, Load("prefix=1", 4, 1)),
                baseline="get-latency",
            ),
            Row("idle-large", "idle, 1.7 million keys", idle),
            Row("watch", "from a PUT to a prefix watcher on another node, 1.7 million keys", watch, on_etcd=False),
            Row("get-evicted", "GET, 1.7 million keys, files evicted at the start", evicted, on_etcd=False),
            row("ycsb-e-large", "YCSB E, 1.7 million keys", YCSB_E),
            row("put-large", "PUT, 1.7 million keys, 30 s", SUSTAINED_PUT),
        ],
        keys=LARGE,
        fill=False,
        settings=LARGE_MEMORY,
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
        [
            Row("load-large-unordered", "first write, without the index", first_write, on_etcd=False, loads=True),
            row("put-large-unordered", "PUT, 1.7 million keys, without the index", SUSTAINED_PUT, on_etcd=False),
        ],
        keys=LARGE,
        fill=False,
        settings=LARGE_MEMORY,
        bucket={"ordered": False},
    ),
    Stage(
        "linearizable",
        [
            row("cas", "read, then compare-and-set, 10,000 keys", Load("cas=1", 10)),
            row("get-linearizable", "linearizable GET, 10,000 keys", Load("get=1", 10)),
            row("incr", "increment, 10,000 keys (etcd: by compare-and-set)", Load("incr=1", 10)),
            row("incr-hot", "increment, one key", Load("incr=1", 10, keys=1)),
            Row("transfer", "read two accounts, then write both in a transaction, 10,000 accounts", transfers),
            Row("failover", "writes to one key while each torc node, or etcd's leader, is killed", failover),
        ],
        keys=10_000,
        bucket={"conflict": "linearizable"},
    ),
    Stage(
        "secure",
        [
            Row("ycsb-a", "YCSB A, 20,000 keys", YCSB_A, on_etcd=False),
            Row(
                "ycsb-a-secure",
                "YCSB A, 20,000 keys, with tokens and TLS",
                partial(on_companion, SecureTorc, YCSB_A),
                on_etcd=False,
                baseline="ycsb-a",
            ),
        ],
    ),
    Stage("changes", [row("put-unlogged", "PUT, 20,000 keys, without a change log", Load("put=1"), on_etcd=False)]),
    Stage(
        "changes",
        [
            row("put-changes", "PUT, 20,000 keys, with a change log", Load("put=1"), on_etcd=False),
            Row("changes-latency", "from a PUT to a waiting consumer on another node", changes_latency, on_etcd=False),
            Row("changes-idle", "1,000 consumers that wait for a change", changes_idle, on_etcd=False),
            Row("changes-consumer", "PUT of new keys, followed by one consumer", changes_consumer, on_etcd=False),
        ],
        bucket={"changes": "256MiB"},
    ),
]
