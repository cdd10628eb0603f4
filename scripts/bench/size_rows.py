"""Rows for the costs that could grow with the number of nodes: idle traffic, metric series, and peer traffic.

Datagrams and wire bytes are those of the whole network namespace, so use a quiet machine. The traffic of the idle
cluster is subtracted from that of operations, which run one at a time through one node.
"""

import contextlib
import itertools
import math
import socket
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from clusters import BUCKET, HOST, BenchError, Cluster, request
from rows import Bench, Result, Row, Stage

SIZES = (3, 6, 12, 24, 30, 60)
KEYS = 200
# 1 KiB as JSON.
VALUE = "v" * 1022
OPERATIONS_PER_SECOND = 200
# A node grants publishers no lease for this long after a subscription.
LEASE_SECONDS = 3


@dataclass(frozen=True)
class Rates:
    """What a whole cluster uses per second."""

    peer_bytes: float
    wire_bytes: float
    datagrams: float
    cpu_seconds: float
    operations: float


def network() -> tuple[int, int]:
    """Returns the bytes sent over loopback, with their headers, and the UDP datagrams sent."""
    names, values = (line.split() for line in Path("/proc/net/snmp").read_text().splitlines() if line[:4] == "Udp:")
    loopback = Path("/proc/net/dev").read_text().partition(" lo:")[2].split()
    return int(loopback[0]), int(values[names.index("OutDatagrams")])


def peer_bytes(cluster: Cluster) -> tuple[int, float]:
    """Returns the bytes sent, and the middle of the time that reading them took."""
    began = time.monotonic()
    return cluster.metrics()["torc_peer_bytes_total"], (began + time.monotonic()) / 2


def measure(cluster: Cluster, operations: int, operation: Callable[[], None], background: Rates | None = None) -> Rates:
    sent, began = peer_bytes(cluster)
    before, (wire, datagrams) = cluster.counters(), network()
    for number in range(operations):
        time.sleep(max(0, before.seconds + number / OPERATIONS_PER_SECOND - time.monotonic()))
        operation()
    (wire_after, datagrams_after), used = network(), cluster.counters().since(before)
    sent_after, ended = peer_bytes(cluster)
    # The cluster is idle while its metrics are read.
    idle_rate = background.peer_bytes if background else (sent_after - sent) / (ended - began)
    sent_meanwhile = sent_after - sent - idle_rate * (ended - began - used.seconds)
    totals = (sent_meanwhile, wire_after - wire, datagrams_after - datagrams, used.cpu_seconds, operations)
    return Rates(*(total / used.seconds for total in totals))


def at_rest(bench: Bench, seconds: float) -> Rates:
    return measure(bench.cluster, 1, partial(time.sleep, bench.scale.seconds(seconds)))


def use_key(cluster: Cluster, method: str, key: int) -> None:
    status, body = request(cluster.nodes[0].port, f"/kv/{BUCKET}/{key}", method, VALUE if method == "PUT" else None)
    if status >= 300:
        raise BenchError(f"{method} failed with {status}: {body!r}")


def series(cluster: Cluster, path: str) -> int:
    return sum(not line.startswith(b"#") for line in request(cluster.nodes[0].admin_port, path)[1].splitlines())


def idle(bench: Bench) -> Result:
    cluster, nodes = bench.cluster, len(bench.cluster.nodes)
    for key in range(KEYS):
        use_key(cluster, "PUT", key)
        use_key(cluster, "GET", key)
    # Leaves out the work that follows a join.
    time.sleep(bench.scale.wait(30))
    bench.begin()
    rates = at_rest(bench, 20)
    return {
        "idle_peer_bytes": rates.peer_bytes / nodes,
        "idle_wire_bytes": rates.wire_bytes / nodes,
        "idle_datagrams": rates.datagrams / nodes,
        "idle_cpu_percent": 100 * rates.cpu_seconds / nodes,
        "series": series(cluster, "/metrics"),
        "series_few": series(cluster, "/metrics?peers=few"),
        "peak_rss_mib": bench.peak_memory_mib(),
    }


def cost(bench: Bench, operation: Callable[[], None]) -> Result:
    background = at_rest(bench, 5)
    rates = measure(bench.cluster, math.ceil(bench.scale.seconds(5) * OPERATIONS_PER_SECOND), operation, background)
    return {
        "per_second": rates.operations,
        "peer_bytes": (rates.peer_bytes - background.peer_bytes) / rates.operations,
        "datagrams": (rates.datagrams - background.datagrams) / rates.operations,
    }


def key_cost(method: str, bench: Bench) -> Result:
    keys = itertools.cycle(range(KEYS))
    return cost(bench, lambda: use_key(bench.cluster, method, next(keys)))


def publish_cost(bench: Bench, *, per_task: bool) -> Result:
    """With `per_task`, each message has a channel of its own, as the results of Celery do."""
    with contextlib.ExitStack() as stack:
        sockets = [socket.create_connection((HOST, node.resp_port), 30) for node in bench.cluster.nodes[:2]]
        publisher, subscriber = (stack.enter_context(stack.enter_context(it).makefile("rwb")) for it in sockets)
        tasks = itertools.count()

        def expect(line: str) -> None:
            while (received := subscriber.readline()) != f"{line}\r\n".encode():
                if received[:1] in (b"", b"-"):
                    raise BenchError(f"the subscriber got {received!r}")

        def subscribe(channel: str) -> str:
            subscriber.write(f"UNSUBSCRIBE\r\nSUBSCRIBE {channel}\r\n".encode())
            subscriber.flush()
            expect(":1")
            return channel

        def publish() -> None:
            channel = subscribe(f"task-{next(tasks)}") if per_task else "news"
            publisher.write(f"PUBLISH {channel} done\r\n".encode())
            publisher.flush()
            if not (reply := publisher.readline()).startswith(b":"):
                raise BenchError(f"PUBLISH failed: {reply!r}")
            expect("done")

        subscribe("news")
        time.sleep(bench.scale.wait(LEASE_SECONDS))
        return cost(bench, publish)


OPERATIONS: list[tuple[str, str, Callable[[Bench], Result]]] = [
    ("get", "GET", partial(key_cost, "GET")),
    ("put", "PUT", partial(key_cost, "PUT")),
    ("publish", "PUBLISH to one subscriber", partial(publish_cost, per_task=False)),
    ("task", "SUBSCRIBE and PUBLISH", partial(publish_cost, per_task=True)),
]
STAGES = [
    Stage(
        "large",
        [
            Row(f"size-{nodes}-idle", f"an idle node among {nodes}", idle, on_etcd=False, loads=True),
            *(
                Row(f"size-{nodes}-{name}", f"peer traffic of a {what} on {nodes} nodes", run, on_etcd=False)
                for name, what, run in OPERATIONS
            ),
        ],
        fill=False,
        nodes=nodes,
        resp=True,
    )
    for nodes in SIZES
]
