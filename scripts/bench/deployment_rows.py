"""Rows for what a small benchmark hides: cold keys, slow disks, client libraries, more threads, and counts of work."""

import contextlib
import json
import re
import struct
import time
from collections import Counter
from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from typing import Any

import batches
from clusters import BUCKET, BenchError, Node, Torc, request
from rows import NEW_KEYS, SMALL, Bench, Load, Result, Row, Stage, cached, on_companion, row, transfers, warm

LINEARIZABLE = {"conflict": "linearizable"}
FSYNC_DELAY_MS = 20
# With more, two cores take about as long as an fsync to serve them all, and the latency no longer counts fsyncs.
SLOW_DISK_CONNECTIONS = 16
# jemalloc prints its counters into the node's log after this many allocated bytes.
ALLOCATION_REPORTS = "stats_interval:4194304,stats_interval_opts:Jgdablxeh"
EXPIRED_KEYS = 10_000
JOIN_SECONDS_MAX = 600


class ProbedTorc(Torc):
    """Its nodes run with probe.c."""

    def create(self) -> None:
        # A second cluster inherits the environment of the first, but needs its own directory.
        environment = {"LD_PRELOAD": str(self.library("probe"))} | self.server.environment
        self.server = replace(self.server, environment=environment | {"PROBE_DIR": str(self.directory)})
        super().create()

    def system_calls(self) -> int:
        return self.total(0)

    def datagram_bytes(self) -> int:
        return self.total(4)

    def total(self, index: int) -> int:
        return sum(struct.unpack_from("5Q", (self.directory / str(pid)).read_bytes())[index] for pid in self.pids())

    def delay_fsyncs(self, millis: int) -> None:
        for pid in self.pids():
            self.set_faults(pid, fsync_delay_ms=millis)

    def set_faults(self, pid: int, fsync_delay_ms: int = 0, lossy_port: int = 0, lost_permille: int = 0) -> None:
        """Replaces the faults of one process."""
        with (self.directory / str(pid)).open("r+b") as file:
            file.seek(8)
            file.write(struct.pack("3Q", fsync_delay_ms * 1000, lossy_port, lost_permille))


class CountedTorc(ProbedTorc):
    """Its nodes also report their allocations."""

    def create(self) -> None:
        self.server = replace(self.server, environment={"MALLOC_CONF": ALLOCATION_REPORTS} | self.server.environment)
        super().create()

    def allocations(self, node: Node) -> int:
        """Returns 0 for a binary whose jemalloc keeps no statistics."""
        reports = self.log(node).read_bytes().split(b'{"jemalloc"')
        # The last one may be incomplete.
        return sum(map(int, re.findall(rb'"nrequests":\s*(\d+)', reports[-2]))) if len(reports) > 2 else 0

    def counts(self) -> Counter[str]:
        metrics = self.metrics()
        return Counter(
            allocations=sum(map(self.allocations, self.nodes)),
            system_calls=self.system_calls(),
            record_reads=metrics["torc_record_cache_hits_total"] + metrics["torc_record_cache_misses_total"],
            keys_written=metrics["torc_rocksdb_keys_written_total"],
        )


class ThreadedTorc(Torc):
    """Its nodes have two runtime threads each."""

    def create(self) -> None:
        self.server = replace(self.server, environment=self.server.environment | {"TOKIO_WORKER_THREADS": "2"})
        super().create()


def prepared(load: Load, bench: Bench) -> Load:
    if bench.first_turn and load.mix == "transfer=1":
        bench.run(load, 0.001)
    return load


def counted(load: Load, bench: Bench) -> Result:
    cluster = bench.cluster
    assert isinstance(cluster, CountedTorc)
    bench.run(prepared(load, bench), bench.scale.wait(1), "--no-load")
    before = cluster.counts()
    result = bench.measure(replace(load, warm_up_seconds=0))
    return result | {name: count / max(1, result["succeeded"]) for name, count in (cluster.counts() - before).items()}


def on_slow_disk(load: Load, bench: Bench) -> Result:
    """Reports the median latency in units of the delay that is added to each fsync."""
    cluster = bench.cluster
    assert isinstance(cluster, ProbedTorc)
    load = replace(prepared(load, bench), connections=min(load.connections, SLOW_DISK_CONNECTIONS))
    cluster.delay_fsyncs(FSYNC_DELAY_MS)
    try:
        result = bench.measure(load)
    finally:
        cluster.delay_fsyncs(0)
    return result | {"fsyncs": result["p50_ms"] / FSYNC_DELAY_MS}


def through_client(load: Load, bench: Bench) -> Result:
    bench.cluster.target = "torc-client"
    try:
        return bench.measure(load)
    finally:
        bench.cluster.target = Torc.target


def scan_past_expired(bench: Bench) -> Result:
    """Times the first listing of a prefix whose keys have all expired. An operation is one of those keys."""
    cluster, prefix = bench.cluster, f"expired-{next(bench.seeds)}/"
    count = bench.scale.keys(EXPIRED_KEYS)

    def lines(part: range) -> list[bytes]:
        return [json.dumps({"op": "put", "key": f"{prefix}{at}", "value": "v", "ttl": "1s"}).encode() for at in part]

    def pages() -> Iterator[dict[str, Any]]:
        cursor: str | None = ""
        while cursor is not None:
            status, body = request(cluster.nodes[0].port, f"/kv/{BUCKET}?prefix={prefix}&deadline=20s{cursor}")
            if status != 200:
                raise BenchError(f"the listing returned {status}: {body[:200]!r}")
            yield (page := json.loads(body))
            cursor = page["cursor"] and f"&cursor={page['cursor']}"

    batches.send_all(cluster, range(count), lines, 204, through_every_node=False)
    time.sleep(2)
    before = bench.begin()
    if any(page["keys"] for page in pages()):
        raise BenchError("the listing has expired keys")
    used = cluster.counters().since(before)
    return {"elapsed_seconds": used.seconds, "cpu_us": used.cpu_seconds * 1e6 / count}


def join_under_load(bench: Bench) -> Result:
    """Times the join of a fourth node. The clients' load doubles when it begins."""
    cluster = bench.cluster
    assert isinstance(cluster, Torc)
    load = Load("get=1,put=1", connections=16)
    bench.run(load, bench.scale.seconds(12), "--no-load")
    began = time.monotonic()
    reports: list[dict[str, Any]] = []
    while True:
        with bench.generate(replace(load, connections=32), 2, "--no-load") as report:
            if not reports:
                cluster.add_node()
        reports.append(report)
        # The new node may not listen yet.
        with contextlib.suppress(OSError):
            if cluster.is_ready():
                break
        if time.monotonic() - began > JOIN_SECONDS_MAX:
            raise BenchError(f"the join has not ended after {JOIN_SECONDS_MAX} s")
    return {
        "elapsed_seconds": time.monotonic() - began,
        "per_second": sum(report["throughput"] for report in reports) / len(reports),
        "p99_ms": max(report["latency_us"]["p99"] for report in reports) / 1000,
        "errors": sum(report["errors"] for report in reports),
    }


def own(name: str, description: str, measure: partial[Result], baseline: str | None = None) -> Row:
    """Returns a row that only torc runs."""
    return Row(name, description, measure, on_etcd=False, baseline=baseline)


GET, PUT, CAS, TRANSFER = (Load(mix, 4) for mix in ("get=1", "put=1", "cas=1", "transfer=1"))
PUT_NEW = replace(PUT, keys=NEW_KEYS)
# Slow enough for twelve nodes on two cores.
STEADY = ("--rate=1000",)

STAGES = [
    Stage(
        "deployment",
        [
            replace(row("put-linearizable", "linearizable PUT, 10,000 keys", PUT), on_valkey=True),
            replace(row("put-new", "linearizable PUT of new keys", PUT_NEW), on_valkey=True),
            Row("transfer-10", "transfers among 10 accounts", partial(transfers, keys=10)),
            Row("scan-expired-linearizable", "first scan past expired registers", scan_past_expired, on_etcd=False),
        ],
        keys=10_000,
        bucket=LINEARIZABLE,
    ),
    Stage(
        "deployment",
        [row("put-100k", "linearizable PUT, 100,000 keys, memory=512MiB", PUT, on_etcd=False)],
        keys=100_000,
        bucket=LINEARIZABLE,
        settings={"memory": "512MiB"},
    ),
    Stage(
        "deployment",
        [
            own("get-http", "GET over HTTP, one thread for each node", partial(warm, GET)),
            own("put-http", "PUT over HTTP, one thread for each node", partial(cached, PUT)),
            own("get-client", "GET through the Rust client", partial(through_client, GET), "get-http"),
            own("put-client", "PUT through the Rust client", partial(through_client, PUT), "put-http"),
            Row("scan-expired", "first scan past 10,000 expired keys", scan_past_expired, on_etcd=False),
        ],
    ),
    Stage(
        "deployment",
        [
            own("get-1-thread", "GET, one thread for each node", partial(warm, GET)),
            own("put-1-thread", "PUT, one thread for each node", partial(cached, PUT)),
            *(
                own(
                    f"{name}-2-threads",
                    f"{name.upper()}, two threads for each node",
                    partial(on_companion, ThreadedTorc, partial(cached, load)),
                    f"{name}-1-thread",
                )
                for name, load in [("get", GET), ("put", PUT)]
            ),
        ],
    ),
    *(
        Stage(
            "deployment",
            [
                row(f"{name}-on-{nodes}", f"1,000 of `{name}` a second on {nodes} nodes", load, on_etcd=False)
                for name in ("get", "put", "prefix")
                for load in [Load(f"{name}=1", 4, flags=STEADY)]
            ],
            nodes=nodes,
        )
        for nodes in (3, 12)
    ),
    Stage(
        "deployment",
        [Row("join-loaded", "join under a load that doubles", join_under_load, on_etcd=False, once=True)],
        keys=5 * SMALL,
    ),
    Stage("slow-disk", [own("slow-put", "PUT, 20 ms for each fsync", partial(on_slow_disk, PUT))], kind=ProbedTorc),
    Stage(
        "slow-disk",
        [
            own("slow-put-new", "linearizable PUT of new keys, 20 ms for each fsync", partial(on_slow_disk, PUT_NEW)),
            own(
                "slow-put-new-alone",
                "the same on one connection",
                partial(on_slow_disk, replace(PUT_NEW, connections=1)),
            ),
            own("slow-transfer", "transfers, 20 ms for each fsync", partial(on_slow_disk, TRANSFER)),
        ],
        keys=10_000,
        fill=False,
        bucket=LINEARIZABLE,
        kind=ProbedTorc,
    ),
    Stage(
        "counts",
        [own("count-get", "work of a GET", partial(counted, GET)), own("count-put", "of a PUT", partial(counted, PUT))],
        kind=CountedTorc,
    ),
    Stage(
        "counts",
        [
            own("count-cas", "work of a read and a compare-and-set", partial(counted, CAS)),
            own("count-put-new", "of a linearizable PUT of a new key", partial(counted, PUT_NEW)),
            own("count-transfer", "of a transfer", partial(counted, TRANSFER)),
        ],
        keys=10_000,
        bucket=LINEARIZABLE,
        kind=CountedTorc,
    ),
]
