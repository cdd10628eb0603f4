"""Rows for the tail latency of each conflict mode at a fixed rate, with one slow disk, lossy link or dead node.

Six nodes are in three zones. The faults hit the fourth node, which shares its zone with the first: coordinators prefer
the replica in their own zone. A fault is in place before the measurement begins; `failover` measures an onset.
"""

import contextlib
from collections.abc import Callable, Iterator
from functools import partial

from clusters import HOST, READY_SECONDS_MAX, Node, run
from deployment_rows import ProbedTorc
from rows import Bench, Load, Result, Row, Stage, summarize

ZONES = 3
FSYNC_DELAY_MS = 50
LOST_PERCENT = 5
# Operations per second. Six nodes and the generator then use about half of two cores.
RATE = 500
# At that rate, ten operations are slower than the p99.9.
SECONDS = 20
# Outlasts the failure detector.
WARM_UP_SECONDS = 2
# Half of the operations read. The others read and then write, as a client of `siblings` must.
MIXES = {"lww": "get=1,rmw=1", "siblings": "get=1,rmw=1", "linearizable": "get=1,cas=1"}


class ZonedTorc(ProbedTorc):
    """Its nodes are in three zones, and the load goes to those that run."""

    def start_node(self, node: Node) -> None:
        node.flags = [f"--zone=zone-{self.nodes.index(node) % ZONES}"]
        super().start_node(node)

    def addresses(self) -> str:
        return ",".join(f"{HOST}:{node.port}" for node in self.nodes if node.process)

    def wait_until_healthy(self) -> None:
        admin = f"--admin={HOST}:{self.nodes[0].admin_port}"
        command = [self.server.binary, "status", "--until=healthy", f"--timeout={READY_SECONDS_MAX}s", admin]
        run(command, self.directory, READY_SECONDS_MAX + 10)


Fault = Callable[[ZonedTorc], contextlib.AbstractContextManager[None]]


@contextlib.contextmanager
def no_fault(_: ZonedTorc) -> Iterator[None]:
    yield


@contextlib.contextmanager
def slow_disk(cluster: ZonedTorc) -> Iterator[None]:
    pid = cluster.pids()[ZONES]
    cluster.set_faults(pid, fsync_delay_ms=FSYNC_DELAY_MS)
    try:
        yield
    finally:
        cluster.set_faults(pid)


@contextlib.contextmanager
def lossy_link(cluster: ZonedTorc) -> Iterator[None]:
    pids = cluster.pids()
    for sender, receiver in [(0, ZONES), (ZONES, 0)]:
        cluster.set_faults(pids[sender], lossy_port=cluster.nodes[receiver].peer_port, lost_permille=10 * LOST_PERCENT)
    try:
        yield
    finally:
        for sender in (0, ZONES):
            cluster.set_faults(pids[sender])


@contextlib.contextmanager
def dead_node(cluster: ZonedTorc) -> Iterator[None]:
    cluster.nodes[ZONES].kill()
    try:
        yield
    finally:
        cluster.start()


def tail_latency(mix: str, fault: Fault, bench: Bench) -> Result:
    cluster = bench.cluster
    assert isinstance(cluster, ZonedTorc)
    load = Load(mix, flags=(f"--rate={bench.scale.fixed_rate or RATE}",))
    # The previous turn may have left hints.
    cluster.wait_until_healthy()
    with fault(cluster):
        bench.run(load, WARM_UP_SECONDS, "--no-load")
        report = bench.run(load, bench.scale.seconds(SECONDS), "--no-load")
    return summarize(report) | {"p999_ms": report["latency_us"]["p999"] / 1000}


FAULTS: dict[str, tuple[str, Fault]] = {
    "healthy": ("no fault", no_fault),
    "slow-disk": (f"{FSYNC_DELAY_MS} ms more for each fsync of one node", slow_disk),
    "lossy-link": (f"{LOST_PERCENT} % loss between two nodes, both ways", lossy_link),
    "dead-node": ("one node dead", dead_node),
}

STAGES = [
    Stage(
        "faults",
        [
            Row(
                f"{mode}-{name}",
                f"{mode} at a fixed rate, {description}",
                partial(tail_latency, mix, fault),
                on_etcd=False,
                baseline=None if fault is no_fault else f"{mode}-healthy",
            )
            for name, (description, fault) in FAULTS.items()
        ],
        keys=10_000,
        nodes=2 * ZONES,
        bucket={"conflict": mode},
        kind=ZonedTorc,
    )
    for mode, mix in MIXES.items()
]
