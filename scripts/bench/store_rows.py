"""Rows for costs that must not grow with the cluster or the data: scan traffic, cold reads and write amplification."""

import contextlib
import json
import os
import random
from dataclasses import dataclass
from functools import partial

import batches
import counters
from clusters import BUCKET, BenchError, Torc, request
from data_rows import GROWTH_VALUE_BYTES, call, load, torc_row
from rows import GET, REPLICAS, Bench, Load, Result, Stage, cached, on_companion

SCAN_KEYS = 4000
PAGES_MAX = 20
# The kernel evicts only whole folios, which have up to this size.
EVICTED_BYTES = 2 << 20
EVICTED_ONE_IN = 10


@dataclass(frozen=True)
class Scan:
    """A paged scan with values."""

    description: str
    # Each key has one of these sizes, at random.
    value_bytes: tuple[int, ...] = (1024,)
    limit: int = 1000
    of_snapshot: bool = False
    has_dead_node: bool = False


SCANS = {
    "1k": Scan("1 KiB values"),
    "100": Scan("100-byte values", (100,)),
    "skewed": Scan("one value in 20 has 100 KiB", (100,) * 19 + (100 << 10,)),
    "short": Scan("pages of ten 1 KiB values", limit=10),
    "short-100": Scan("pages of ten 100-byte values", (100,), limit=10),
    "snapshot": Scan("of a snapshot", of_snapshot=True),
    "dead": Scan("with a dead node", has_dead_node=True),
}


def fill_prefix(bench: Bench, sizes: tuple[int, ...]) -> str:
    """Returns a prefix whose values have these sizes. Writes it unless an earlier row has."""
    cluster, prefix = bench.cluster, f"{max(sizes)}/"

    def line(key: bytes) -> bytes:
        value = "v" * random.Random(key).choice(sizes)
        return json.dumps({"op": "put", "key": prefix + key.decode(), "value": value}).encode()

    def lines(part: range) -> list[bytes]:
        return [line(key) for key in batches.keys(part)]

    if not call(cluster.nodes[0].port, f"/kv/{BUCKET}?prefix={prefix}&limit=1&deadline=20s")["keys"]:
        batches.send_all(cluster, range(bench.keys), lines, 204, through_every_node=False)
    return prefix


def read_pages(port: int, path: str) -> int:
    """Returns the bytes of the keys and values in the first pages of a scan."""
    scanned, cursor = 0, ""
    for _ in range(PAGES_MAX):
        page = call(port, path + cursor)
        scanned += sum(len(item["key"]) + len(item["value"]) for item in page["keys"])
        if not page["cursor"]:
            break
        cursor = f"&cursor={page['cursor']}"
    if not scanned:
        raise BenchError("the scan returned nothing")
    return scanned


def scan_traffic(scan: Scan, bench: Bench) -> Result:
    """Divides the bytes that the coordinator sends and receives by those of the keys and values that it returns."""
    cluster, first, victim = bench.cluster, bench.cluster.nodes[0], bench.cluster.nodes[-1]
    path = f"/kv/{BUCKET}?prefix={fill_prefix(bench, scan.value_bytes)}&values=true&limit={scan.limit}&deadline=20s"

    def peer_bytes() -> float:
        lines = request(first.admin_port, "/metrics")[1].splitlines()
        return sum(float(line.split()[-1]) for line in lines if line.startswith(b"torc_peer_bytes_total"))

    def is_detected() -> bool:
        return not all(member["alive"] for member in call(first.port, "/ring")["members"])

    with contextlib.ExitStack() as stack:
        if scan.of_snapshot:
            snapshot = call(first.admin_port, "/snapshots", "POST", {"buckets": [BUCKET]})["id"]
            stack.callback(call, first.admin_port, f"/snapshots/{snapshot}", "DELETE")
            path += f"&snapshot={snapshot}"
        if scan.has_dead_node:
            victim.kill()
            stack.callback(cluster.start)
            cluster.wait_until("failure detection", is_detected)
        # Until the coordinator has learned how long these pages take, it hedges them.
        if bench.first_turn:
            read_pages(first.port, path)
        before, scanned = peer_bytes(), read_pages(first.port, path)
        return {"peer_bytes_per_byte": (peer_bytes() - before) / scanned}


def partly_evicted(bench: Bench) -> Result:
    """Measures GETs after dropping a random tenth of the SST files' contents from the page cache."""
    files = counters.data_files(bench.cluster.directory)
    counters.preload(files)
    for path in files:
        with contextlib.suppress(FileNotFoundError), path.open("rb") as file:
            for offset in range(0, path.stat().st_size, EVICTED_BYTES):
                if random.randrange(EVICTED_ONE_IN) == 0:
                    os.posix_fadvise(file.fileno(), offset, EVICTED_BYTES, os.POSIX_FADV_DONTNEED)
    return bench.measure(Load("get=1", 4))


def load_one_node(bench: Bench) -> Result:
    result = load(GROWTH_VALUE_BYTES, 1, bench)
    # `load` assumes three replicas.
    factor = REPLICAS / len(bench.cluster.nodes)
    return result | {name: value * factor for name, value in result.items() if "amplification" in name and value}


STAGES = [
    *(
        Stage(
            group,
            [
                torc_row(f"scan-{name}-on-{nodes}", f"scan, {scan.description}", partial(scan_traffic, scan))
                for name, scan in SCANS.items()
            ],
            keys=SCAN_KEYS,
            fill=False,
            nodes=nodes,
        )
        for group, nodes in [("small", 3), ("large", 15), ("large", 30)]
    ),
    Stage(
        "large",
        [
            torc_row("load-million", "a million keys in batches, memory=512MiB", partial(load, 1024, 1), loads=True),
            torc_row("get-few", "GET, 20,000 keys, on a second cluster", partial(on_companion, Torc, GET)),
            torc_row("get-million", "GET, a million keys", partial(cached, Load("get=1", 4)), baseline="get-few"),
            torc_row("get-partly-evicted", "the same, with a tenth evicted", partly_evicted, baseline="get-few"),
        ],
        keys=1_000_000,
        fill=False,
        settings={"memory": "512MiB"},
    ),
    Stage(
        "large",
        [torc_row("load-one-node", "15 million keys of 100 bytes on one node", load_one_node, once=True)],
        keys=15_000_000,
        fill=False,
        nodes=1,
        settings={"memory": "512MiB"},
    ),
]
