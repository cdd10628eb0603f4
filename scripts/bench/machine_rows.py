"""Rows for a production machine: many cores, round trips, traffic between zones, and data that no cache holds."""

import contextlib
import itertools
import json
import os
import random
import statistics
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial

import batches
import counters
from clusters import BUCKET, Node, Torc
from deployment_rows import FSYNC_DELAY_MS, LINEARIZABLE, ProbedTorc, own
from rows import Bench, Load, Result, Row, Stage, cached, connect, exchange, on_companion

SIGNUP_CLIENTS = 96
SIGNUP_FSYNC_MS = 3
PAUSE_SECONDS = 1.5
DOCUMENT_BYTES = 33_000
# With values of 1 KiB, this is ten times UNCACHED_MEMORY.
UNCACHED_KEYS = 2_620_000
UNCACHED_MEMORY = {"memory": "256MiB"}
EVICT_EVERY_SECONDS = 0.1


class LargeTorc(ProbedTorc):
    """Its nodes have the defaults of a machine with 64 cores."""

    def create(self) -> None:
        self.server = self.server.on_machine(cores=64)
        super().create()


class DistantTorc(Torc):
    """A round trip between its nodes takes 4 ms."""

    def create(self) -> None:
        self.server = self.server.on_machine(delay_us=2000)
        super().create()


class ZonedTorc(ProbedTorc):
    """Each node is in a zone of its own."""

    def start_node(self, node: Node) -> None:
        node.flags = ["--zone", node.name]
        super().start_node(node)


def probed(bench: Bench) -> ProbedTorc:
    assert isinstance(bench.cluster, ProbedTorc)
    return bench.cluster


@contextlib.contextmanager
def slow_fsyncs(bench: Bench, millis: int) -> Iterator[None]:
    probed(bench).delay_fsyncs(millis)
    try:
        yield
    finally:
        probed(bench).delay_fsyncs(0)


def signups(bench: Bench) -> Result:
    """Runs the first example of the guide to transactions: two new keys and a counter that all clients share."""

    def client(number: int) -> list[bool]:
        outcomes = []
        with contextlib.ExitStack() as stack:
            connection = connect(stack, bench.cluster.nodes[number % len(bench.cluster.nodes)].port)
            while time.monotonic() < deadline:
                keys = [f"{kind}/{os.urandom(8).hex()}" for kind in ("users", "emails")]
                ops = [{"op": "put", "key": key, "value": "v", "if_none_match": "*"} for key in keys]
                body = json.dumps({"ops": [*ops, {"op": "incr", "key": "stats/users"}]}).encode()
                connection.request("POST", f"/kv/{BUCKET}/_txn", body, {"Content-Type": "application/json"})
                response = connection.getresponse()
                response.read()
                outcomes.append(response.status == 200)
        return outcomes

    with slow_fsyncs(bench, SIGNUP_FSYNC_MS), ThreadPoolExecutor(SIGNUP_CLIENTS) as pool:
        before, deadline = bench.begin(), time.monotonic() + bench.scale.seconds(6)
        outcomes = list(itertools.chain(*pool.map(client, range(SIGNUP_CLIENTS))))
        used = bench.cluster.counters().since(before)
    return {
        "succeeded": sum(outcomes),
        "errors": outcomes.count(False),
        "per_second": sum(outcomes) / used.seconds,
        "cpu_us": used.cpu_seconds * 1e6 / max(1, sum(outcomes)),
        "connections": SIGNUP_CLIENTS,
    }


def put_after_pause(bench: Bench) -> Result:
    """Reports the median latency in units of the delay that is added to each fsync."""
    millis = []
    with slow_fsyncs(bench, FSYNC_DELAY_MS), contextlib.ExitStack() as stack:
        put = partial(exchange, connect(stack, bench.cluster.nodes[0].port), "PUT", f"/kv/{BUCKET}/paused", "v", 204)
        put()
        for _ in range(max(1, round(bench.scale.seconds(10) / PAUSE_SECONDS))):
            # The jitter keeps the write from locking step with a timer in the server.
            time.sleep(PAUSE_SECONDS + random.uniform(0, 0.25))
            began = time.monotonic()
            put()
            millis.append((time.monotonic() - began) * 1000)
    median = statistics.median(millis)
    return {"succeeded": len(millis), "p50_ms": median, "fsyncs": median / FSYNC_DELAY_MS}


def between_zones(measure: Callable[[Bench], Result], bench: Bench) -> Result:
    """Reports the bytes of all datagrams as the peer bytes, with their IP headers, acknowledgements and gossip."""
    before = probed(bench).datagram_bytes()
    result = measure(bench)
    return result | {"peer_bytes": (probed(bench).datagram_bytes() - before) / max(1, result["succeeded"])}


def put_documents(bench: Bench) -> Result:
    """Writes orders in JSON, on one connection."""

    def item() -> dict[str, object]:
        return {
            "item": random.randrange(100_000),
            "price_cents": random.randrange(10_000),
            "currency": "EUR",
            "status": random.choice(["ordered", "shipped", "delivered"]),
            "warehouse": random.choice(["north", "south", "east", "west"]),
        }

    document = json.dumps([item() for _ in range(DOCUMENT_BYTES // 100)])
    count, before, deadline = 0, bench.begin(), time.monotonic() + bench.scale.seconds(4)
    with contextlib.ExitStack() as stack:
        connection = connect(stack, bench.cluster.nodes[0].port)
        while time.monotonic() < deadline:
            exchange(connection, "PUT", f"/kv/{BUCKET}/orders/{count % 100}", document, 204)
            count += 1
    used = bench.cluster.counters().since(before)
    rates = {"per_second": count / used.seconds, "cpu_us": used.cpu_seconds * 1e6 / count}
    return rates | {"succeeded": count, "value_bytes": len(document)}


def zoned(name: str, description: str, load: Load) -> Row:
    measure = partial(cached, replace(load, warm_up_seconds=0))
    return own(name, f"{description}, three zones", partial(between_zones, measure))


def load_uncached(bench: Bench) -> Result:
    before = bench.begin()
    batches.write(bench.cluster, range(bench.keys), 1024)
    seconds = bench.cluster.counters().since(before).seconds
    return {"keys": bench.keys, "per_second": bench.keys / seconds} | bench.after_load(before, bench.keys * 1024)


def uncached(load: Load, bench: Bench) -> Result:
    """Measures a load while the SST and blob files are dropped from the page cache again and again."""
    done = threading.Event()

    def evict() -> None:
        while not done.wait(EVICT_EVERY_SECONDS):
            counters.evict(counters.data_files(bench.cluster.directory))

    counters.evict(counters.data_files(bench.cluster.directory))
    with ThreadPoolExecutor(1) as pool:
        evicting = pool.submit(evict)
        try:
            return bench.measure(load)
        finally:
            done.set()
            evicting.result()


STAGES = [
    Stage(
        "machine",
        [
            own("signup", "transactions on one counter, 96 clients, 3 ms for each fsync", partial(signups)),
            own(
                "signup-64-cores",
                "the same with the defaults of 64 cores",
                partial(on_companion, LargeTorc, signups, fill=False),
                "signup",
            ),
        ],
        fill=False,
        bucket=LINEARIZABLE,
        kind=ProbedTorc,
    ),
    Stage(
        "machine",
        [
            own("put-15k-4ms", "PUT, 15,000 bytes, round trips of 4 ms", partial(cached, Load("put=1", 4, 64, 15_000))),
            own(
                "put-17k-4ms",
                "the same with 17,000 bytes",
                partial(cached, Load("put=1", 4, 64, 17_000)),
                "put-15k-4ms",
            ),
        ],
        fill=False,
        kind=DistantTorc,
    ),
    Stage(
        "machine",
        [
            own("put-after-pause", "PUT after a pause of 1.5 s, 20 ms for each fsync", partial(put_after_pause)),
            zoned("zones-get", "GET, 1 KiB", Load("get=1", 4)),
            zoned("zones-put", "PUT, 1 KiB of random bytes", Load("put=1", 4)),
            zoned("zones-put-50", "PUT, 50 bytes", Load("put=1", 4, 64, 50)),
            zoned("zones-put-50-alone", "PUT, 50 bytes, one connection", Load("put=1", 4, 1, 50)),
            own("zones-put-document", "PUT, 33 kB of JSON, three zones", partial(between_zones, put_documents)),
        ],
        kind=ZonedTorc,
    ),
    Stage(
        "uncached",
        [
            Row("load-uncached", "batches of ten times `memory`", load_uncached, on_etcd=False, loads=True),
            *(
                own(f"{name}-uncached", f"{description}, nothing in the page cache", partial(uncached, load))
                for name, description, load in [
                    ("get", "GET", Load("get=1")),
                    ("get-alone", "GET, one connection", Load("get=1", 4, 1)),
                    ("prefix", "ten-key prefix scan", Load("prefix=1")),
                    ("put", "PUT", Load("put=1")),
                ]
            ),
        ],
        keys=UNCACHED_KEYS,
        fill=False,
        settings=UNCACHED_MEMORY,
    ),
]
