"""Rows for work on all data: backup and restore, recovery as the data grows tenfold, and joins with many buckets."""

import dataclasses
import json
import re
import shutil
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import batches
import counters
from clusters import BUCKET, HOST, BenchError, Torc, Unsupported, request, run
from rows import Bench, Load, Result, Row, Stage, cached

WORK_SECONDS_MAX = 1800
BACKUP_VALUE_BYTES = 1024
GROWTH_VALUE_BYTES = 100
# An audit is due six seconds after the last one, and has no rate limit in effect.
AUDIT_SETTINGS = {"antientropy.age_target": "1s", "antientropy.scan_rate": "100GiB", "antientropy.rate": "0B"}

torc_row = partial(Row, on_etcd=False)


def call(port: int, path: str, method: str = "GET", body: object = None) -> Any:
    status, response = request(port, path, method, body)
    if status >= 300:
        raise BenchError(f"{method} {path} returned {status}: {response[:200]!r}")
    return json.loads(response or "null")


def load(value_bytes: int, factor: int, bench: Bench) -> Result:
    """Writes the stage's keys in batches. With a factor above 1, adds keys to have that many times more."""
    records = range(bench.keys if factor > 1 else 0, bench.keys * factor)
    before, loader_before = bench.begin(), time.process_time()
    batches.write(bench.cluster, records, value_bytes)
    used, bench.keys = bench.cluster.counters().since(before), records.stop
    return {
        "keys": bench.keys,
        "seconds": used.seconds,
        "per_second": len(records) / used.seconds,
        "cpu_us": used.cpu_seconds * 1e6 / len(records),
        "generator_cpu_us": (time.process_time() - loader_before) * 1e6 / len(records),
    } | bench.after_load(before, len(records) * value_bytes)


def command(bench: Bench, *words: str | Path) -> Result:
    """Times a command that handles every key. `cpu_us` is that of the nodes and the command together."""
    cluster, before = bench.cluster, bench.begin()
    urls = {"TORC_NODE_URL": cluster.addresses(), "TORC_ADMIN_URL": f"{HOST}:{cluster.nodes[0].admin_port}"}
    usage = run(words, cluster.directory, WORK_SECONDS_MAX, **cluster.server.environment | urls)
    used, own_seconds = cluster.counters().since(before), usage.ru_utime + usage.ru_stime
    return {
        "keys": bench.keys,
        "seconds": used.seconds,
        "per_second": bench.keys / used.seconds,
        "cpu_us": (used.cpu_seconds + own_seconds) * 1e6 / bench.keys,
        "command_cpu_us": own_seconds * 1e6 / bench.keys,
        "command_rss_mib": usage.ru_maxrss / 1024,
        "peak_rss_mib": bench.peak_memory_mib(),
    }


def export(bench: Bench) -> Result:
    return command(bench, bench.cluster.server.binary, "export", f"--bucket={BUCKET}")


def tar(bench: Bench) -> Result:
    if not shutil.which("zstd"):
        raise Unsupported("zstd is not installed")
    directory, script = bench.cluster.directory, 'tar -C "$0" -c . | zstd -q >"$1" && sync "$1" && rm "$1"'
    return command(bench, "sh", "-c", script, directory / bench.cluster.nodes[0].name, directory / "tar")


def backup(bench: Bench, *, full: bool = True) -> Result:
    backups = bench.cluster.directory / "backups"
    if full:
        shutil.rmtree(backups, ignore_errors=True)
    return command(bench, bench.cluster.server.binary, "backup", "create", backups)


def existing_backups(bench: Bench) -> Path:
    if not (backups := bench.cluster.directory / "backups").exists():
        backup(bench)
    return backups


def incremental_backup(bench: Bench) -> Result:
    backups = existing_backups(bench)
    before = counters.disk_bytes(backups)
    batches.write(bench.cluster, range(bench.keys // 100), BACKUP_VALUE_BYTES)
    return backup(bench, full=False) | {"size_of_full": counters.disk_bytes(backups) / before - 1}


def single_puts(bench: Bench) -> Result:
    with bench.another(bench.keys) as empty:
        return empty.measure(Load("put=1", 20, warm_up_seconds=0))


def restore(bench: Bench) -> Result:
    backups = existing_backups(bench)
    with bench.another(bench.keys) as empty:
        return command(empty, bench.cluster.server.binary, "restore", backups, "--yes")


def timed(bench: Bench, what: str, start: Callable[[], object], is_done: Callable[[], bool]) -> Result:
    """Measures the time and the CPU of all nodes from `start` until `is_done`."""
    before = bench.begin()
    start()
    bench.cluster.wait_until(what, is_done, max(120, WORK_SECONDS_MAX * bench.scale.factor))
    used = bench.cluster.counters().since(before)
    return {"elapsed_seconds": used.seconds, "cpu_seconds": used.cpu_seconds, "peak_rss_mib": bench.peak_memory_mib()}


def restart(bench: Bench) -> Result:
    cluster, victim = bench.cluster, bench.cluster.nodes[-1]
    # Keeps the victim's peak memory.
    bench.begin()
    victim.kill()
    start = partial(cluster.start_node, victim)
    result = timed(bench, "the restart", start, lambda: request(victim.port, "/health/ready")[0] == 200)
    cluster.start()
    return result


def repair(bench: Bench) -> Result:
    """Kills all nodes, and times the comparison of every replica pair after their start.

    The subject that is measured first can take several times as long, so compare two builds in both orders.
    """
    cluster = bench.cluster

    def agreements(method: str) -> list[Result]:
        return [call(node.admin_port, "/repair", method) for node in cluster.nodes]

    def is_done() -> bool:
        return all(one["pairs"] and not one["doubts"] for one in agreements("GET"))

    bench.begin()
    cluster.kill()
    cluster.start()
    return timed(bench, "anti-entropy", partial(agreements, "POST"), is_done)


def audit(bench: Bench) -> Result:
    """Times the audits until they have compared as many bytes as all nodes store."""
    cluster, server = bench.cluster, bench.cluster.server
    total = bench.keys * BACKUP_VALUE_BYTES * len(cluster.nodes)

    def restart_with(settings: dict[str, str]) -> None:
        cluster.stop()
        cluster.server = dataclasses.replace(server, settings=server.settings | settings)
        cluster.start()

    def audited() -> int:
        return cluster.metrics()["torc_audit_bytes_total"]

    if "torc_audit_bytes_total" not in cluster.metrics():
        raise Unsupported("the server has no audit")
    cluster.settle(WORK_SECONDS_MAX / 10)
    restart_with(AUDIT_SETTINGS)
    cluster.wait_until("an audit to begin", lambda: audited() > 0)
    first, before = audited(), bench.begin()
    cluster.wait_until("the audit", lambda: audited() - first >= total, WORK_SECONDS_MAX)
    megabytes, used = (audited() - first) / 1e6, cluster.counters().since(before)
    restart_with({})
    return {
        "seconds": used.seconds,
        "per_second": megabytes / used.seconds,
        "cpu_us": used.cpu_seconds * 1e6 / megabytes,
    }


def replace(bench: Bench) -> Result:
    """Times an empty node from its start until the ring change has ended. The dead node was detected before."""
    cluster, victim = bench.cluster, bench.cluster.nodes[-1]

    def is_detected() -> bool:
        rings = [call(node.port, "/ring") for node in cluster.nodes[:-1]]
        return not any(all(member["alive"] for member in ring["members"]) for ring in rings)

    bench.begin()
    victim.kill()
    cluster.wait_until("failure detection", is_detected)
    shutil.rmtree(cluster.directory / victim.name)
    victim.replaces_itself = True
    result = timed(bench, "the replacement", partial(cluster.start_node, victim), cluster.is_ready)
    cluster.settle(WORK_SECONDS_MAX / 10)
    return result | {"disk_mib": counters.disk_bytes(cluster.directory / victim.name) / 2**20}


def memory(bench: Bench) -> Result:
    """Reports the peak since the cluster started or this row last ran."""
    bench.begin()
    result, bench.earlier_peak_mib = {"peak_rss_mib": bench.earlier_peak_mib}, 0
    if budget := re.fullmatch(r"([\d.]+) ?([MG])iB", bench.cluster.server.settings["memory"]):
        result["peak_of_memory"] = result["peak_rss_mib"] / float(budget[1]) / (1024 if budget[2] == "G" else 1)
    return result


def growth_rows(factor: int, size: str) -> list[Row]:
    def one(name: str, description: str, measure: Callable[[Bench], Result], **options: Any) -> Row:
        return torc_row(f"growth-{name}-{factor}x", f"{description}, {size} keys of 100 bytes", measure, **options)

    get, put = (Load(mix, 4, value_bytes=GROWTH_VALUE_BYTES, warm_up_seconds=3) for mix in ("get=1", "put=1"))
    return [
        one("load", "load in batches", partial(load, GROWTH_VALUE_BYTES, factor), loads=True),
        one("get", "GET", partial(cached, get)),
        one("put", "PUT", partial(cached, put)),
        one("restart", "until a node is ready after kill -9", restart, once=True),
        one("repair", "torc repair after kill -9 of all nodes", repair, once=True),
        one("replace", "replacement of a node", replace, once=True),
        one("memory", "peak memory over these rows", memory, once=True),
    ]


def join(buckets: int, bench: Bench) -> Result:
    cluster, first = bench.cluster, bench.cluster.nodes[0]
    assert isinstance(cluster, Torc)
    # `default` and `bench` exist already.
    for number in range(2, round(buckets * bench.scale.factor)):
        call(first.admin_port, f"/buckets/b{number}", "PUT", {})
        call(first.port, f"/kv/b{number}/key", "PUT", "value")
    return timed(bench, "the join", cluster.add_node, cluster.is_ready)


STAGES = [
    Stage(
        "data",
        [
            torc_row("load-backup", "a million keys in batches", partial(load, BACKUP_VALUE_BYTES, 1), loads=True),
            torc_row("audit", "audit without a rate limit, in MB of all nodes", audit, once=True),
            torc_row("export", "torc export, a million keys", export),
            torc_row("tar", "tar with zstd over one node's files", tar),
            torc_row("backup", "torc backup create, a million keys", backup, baseline="tar"),
            torc_row("put-single", "PUT into an empty cluster, 20 s", single_puts),
            torc_row("restore", "torc restore into an empty cluster", restore, baseline="put-single"),
            torc_row("backup-incremental", "backup after 1 % of the values changed", incremental_backup),
        ],
        keys=1_000_000,
        fill=False,
    ),
    Stage(
        "growth",
        [*growth_rows(1, "1.5 million"), *growth_rows(10, "15 million")],
        keys=1_500_000,
        fill=False,
        settings={"memory": "512MiB"},
    ),
    *(
        Stage(
            "buckets",
            [torc_row(f"join-{count}", f"a fourth node joins, {count:,} buckets", partial(join, count), once=True)],
            fill=False,
        )
        for count in (100, 1000)
    ),
]
