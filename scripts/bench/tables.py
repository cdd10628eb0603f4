"""Formats the results of scale.py as Markdown, and checks them against the performance aims."""

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from statistics import median
from typing import Any

Result = dict[str, Any]
# Row name, then subject, then field.
Results = dict[str, dict[str, Result]]

# The subjects other than torc and its variants.
REFERENCES = ["etcd", "valkey", "nginx", "before"]
COLUMNS = {
    "per_second": "ops/s",
    "mb_per_second": "MB/s",
    "p50_ms": "p50 ms",
    "p99_ms": "p99 ms",
    "p999_ms": "p99.9 ms",
    "errors": "errors",
    "refused": "refused",
    "unknown_outcomes": "unknown outcome",
    "gap_ms": "longest gap ms",
    "lag_ms": "lag at the end ms",
    "delivered_per_write": "items per write",
    "cpu_us": "CPU µs/op",
    "cpu_us_net": "CPU µs/op less idle",
    "generator_cpu_us": "client CPU µs/op",
    "fsyncs": "p50 in fsyncs",
    "allocations": "allocations/op",
    "system_calls": "system calls/op",
    "record_reads": "record reads/op",
    "keys_written": "RocksDB keys/op",
    "switches": "switches/op",
    "peer_bytes": "peer B/op",
    "peer_bytes_per_byte": "peer B/scanned B",
    "block_misses": "block cache misses/op",
    "elapsed_seconds": "time s",
    "cpu_seconds": "CPU s",
    "idle_cpu_percent": "idle CPU %/node",
    "idle_peer_bytes": "idle peer B/s/node",
    "idle_wire_bytes": "idle wire B/s/node",
    "idle_datagrams": "idle datagrams/s/node",
    "datagrams": "datagrams/op",
    "series": "series",
    "series_few": "series with peers=few",
    "added_cpu_percent": "added CPU, % of a core",
    "logical_read_bytes": "read B/op",
    "disk_read_bytes": "disk B/op",
    "written_bytes": "written B/op",
    "disk_reads": "disk reads/op",
    "amplification": "write amp.",
    "amplification_settled": "amp. settled",
    "amplification_device": "amp. on device",
    "peak_rss_mib": "peak RSS MiB",
    "peak_of_memory": "peak RSS / memory",
    "command_rss_mib": "command's peak RSS MiB",
    "memtable_mib": "memtables MiB",
    "disk_mib": "disk MiB",
    "size_of_full": "size / full backup",
}
SUMMARY = [
    *("per_second", "p99_ms", "cpu_us", "switches", "amplification", "amplification_settled", "idle_cpu_percent"),
    *("gap_ms", "lag_ms", "added_cpu_percent", "elapsed_seconds", "cpu_seconds", "peak_of_memory", "disk_mib"),
    *("idle_wire_bytes", "datagrams", "series_few"),
    *("fsyncs", "allocations", "system_calls", "record_reads", "keys_written", "p999_ms", "peer_bytes_per_byte"),
]
RATIOS = ["per_second", "p50_ms", "p99_ms", "cpu_us", "switches", "amplification", "idle_cpu_percent", "cpu_seconds"]
TOTALS = ["succeeded", "errors", "refused", "unknown_outcomes", "missing"]
PEAKS = ["peak_rss_mib", "command_rss_mib"]
# Threads below this share of a row's CPU appear only in the JSON.
THREAD_SHARE_MIN = 0.05


@dataclass(frozen=True)
class Aim:
    """A bound on a field of torc's row, or on its ratio to the same field of another row or subject."""

    row: str
    field: str
    relation: str
    bound: float
    other_row: str | None = None
    other_subject: str | None = None


RESP_AIMS = [("resp-get", 1.3, "wrk-get"), ("resp-set", 1.3, "wrk-put"), ("resp-get-16", 3, "wrk-get")]
GROWTH = [("load", "disk_mib"), ("memory", "peak_rss_mib"), ("get", "cpu_us"), ("put", "cpu_us")]
GROWTH += [(row, field) for row in ("restart", "repair", "replace") for field in ("elapsed_seconds", "cpu_seconds")]
ALLOCATIONS = {"get": 20, "put": 35, "cas": 125, "transfer": 410}
AIMS = [
    Aim("get", "cpu_us", "≤", 1, other_subject="before"),
    Aim("put", "cpu_us", "≤", 1, other_subject="before"),
    Aim("put", "per_second", "≥", 6, other_subject="etcd"),
    Aim("get", "per_second", "≥", 6, other_subject="etcd"),
    Aim("get", "per_second", "≥", 0.6, other_subject="nginx"),
    Aim("get-large", "cpu_us", "≤", 2, "get-small"),
    Aim("get-partly-evicted", "cpu_us", "≤", 2.5, "get-few"),
    Aim("scan-expired-linearizable", "cpu_us", "≤", 3, "scan-expired"),
    *(Aim(row, "amplification_settled", "≤", 8) for row in ("load-one-node", "growth-load-10x")),
    *(
        Aim(f"scan-{case}-on-{nodes}", "peer_bytes_per_byte", "≤", 3)
        for nodes in (3, 15, 30)
        for case in ("1k", "100", "skewed", "short", "short-100", "snapshot", "dead")
    ),
    Aim("load-large", "amplification", "≤", 3.5),
    Aim("load-large", "amplification_settled", "≤", 3.5),
    Aim("put-large", "per_second", "≥", 0.8, "put"),
    Aim("put-large", "amplification", "≤", 4),
    Aim("put-64k", "per_second", "≥", 2, other_subject="before"),
    Aim("put-64k", "amplification", "≤", 2.3),
    Aim("put-1m", "per_second", "≥", 2, other_subject="before"),
    Aim("put-1m", "amplification", "≤", 2.3),
    Aim("put-1m", "unknown_outcomes", "≤", 0),
    Aim("nodes-30", "cpu_us", "≤", 2.5, "nodes-3"),
    Aim("nodes-30", "cpu_us_net", "≤", 2.5, "nodes-3"),
    Aim("idle", "idle_cpu_percent", "≤", 0.5),
    Aim("nodes-30", "idle_cpu_percent", "≤", 1),
    *(Aim("size-24-idle", field, "≤", 2, "size-6-idle") for field in ("idle_peer_bytes", "idle_wire_bytes")),
    Aim("size-30-publish", "datagrams", "≤", 1.2, "size-3-publish"),
    Aim("size-60-idle", "series_few", "≤", 1.05, "size-12-idle"),
    Aim("idle-large", "idle_cpu_percent", "≤", 1.5),
    Aim("audit", "per_second", "≥", 170),
    Aim("prefix-latency", "p50_ms", "≤", 2, "get-latency"),
    Aim("ycsb-e", "per_second", "≥", 1, other_subject="etcd"),
    Aim("ycsb-e-large", "per_second", "≥", 1, other_subject="etcd"),
    Aim("put", "cpu_us", "≤", 1.15, "put-unordered"),
    Aim("put-large", "cpu_us", "≤", 1.15, "put-large-unordered"),
    Aim("watch", "p99_ms", "≤", 50),
    Aim("cas", "per_second", "≥", 4, other_subject="etcd"),
    Aim("get-linearizable", "per_second", "≥", 3, other_subject="etcd"),
    Aim("transfer", "per_second", "≥", 1.5, other_subject="etcd"),
    *(Aim(row, "per_second", "≥", 3, other_subject="etcd") for row in ("put-linearizable", "put-new")),
    Aim("signup-64-cores", "per_second", "≥", 0.5, "signup"),
    Aim("zones-put-50", "peer_bytes", "≤", 600),
    Aim("put-after-pause", "fsyncs", "≤", 1.2),
    Aim("slow-put", "fsyncs", "≤", 1.2),
    Aim("slow-put-new-alone", "fsyncs", "≤", 1.2),
    Aim("slow-transfer", "fsyncs", "≤", 2.5),
    *(Aim(f"{row}-2-threads", "cpu_us", "≤", 1.1, f"{row}-1-thread") for row in ("get", "put")),
    *(Aim(f"{row}-client", "generator_cpu_us", "≤", 20) for row in ("get", "put")),
    *(Aim(f"count-{row}", "allocations", "≤", bound) for row, bound in ALLOCATIONS.items()),
    Aim("count-cas", "record_reads", "≤", 5),
    Aim("count-transfer", "record_reads", "≤", 21.5),
    Aim("incr-hot", "per_second", "≥", 1, "incr"),
    Aim("queue-script", "cpu_us", "≤", 4, "queue-set"),
    Aim("hset-million", "cpu_us", "≤", 3, "hset-10"),
    Aim("failover", "gap_ms", "≤", 300),
    *(
        Aim(f"{mode}-{fault}", "p999_ms", "≤", 2, f"{mode}-healthy")
        for mode in ("lww", "siblings", "linearizable")
        for fault in ("slow-disk", "lossy-link", "dead-node")
    ),
    Aim("put-changes", "cpu_us", "≤", 1.15, "put-unlogged"),
    Aim("changes-latency", "p99_ms", "≤", 50),
    Aim("changes-idle", "added_cpu_percent", "≤", 5),
    Aim("changes-consumer", "lag_ms", "≤", 1000),
    Aim("backup", "per_second", "≥", 0.5, "tar"),
    Aim("restore", "per_second", "≥", 3, "put-single"),
    Aim("backup-incremental", "size_of_full", "≤", 0.05),
    *(Aim(row, "command_rss_mib", "≤", 256) for row in ("export", "backup", "backup-incremental", "restore")),
    Aim("growth-memory-10x", "peak_of_memory", "≤", 1.25),
    # Nothing may grow faster than the data.
    *(Aim(f"growth-{row}-10x", field, "≤", 10, f"growth-{row}-1x") for row, field in GROWTH),
    *(
        Aim(f"{row}{suffix}", "per_second", "≥", bound, f"{other}{suffix}")
        for suffix in ("", "-linearizable")
        for row, bound, other in RESP_AIMS
    ),
]


def combine(turns: list[Result]) -> Result:
    """Returns the medians of the turns. What is not a number comes from the turn with the median CPU cost."""
    measured = sorted(turns, key=lambda turn: turn.get("cpu_us", 0))
    result = {name: value for turn in [*turns, measured[len(turns) // 2]] for name, value in turn.items()}
    for name in result:
        if values := [turn[name] for turn in turns if isinstance(turn.get(name), int | float)]:
            result[name] = sum(values) if name in TOTALS else max(values) if name in PEAKS else median(values)
    reasons = sum((Counter(turn.get("reasons", {})) for turn in turns), Counter[str]())
    return result | {"reasons": dict(reasons), "turns": turns}


def turn_ratios(result: Result, other: Result, field: str) -> list[float]:
    """Returns the ratios within each turn or, if the turns do not pair up, the ratio of the medians."""
    turns, others = result.get("turns", []), other.get("turns", [])
    pairs = zip(turns, others, strict=True) if turns and len(turns) == len(others) else [(result, other)]
    return [one[field] / two[field] for one, two in pairs if one.get(field) is not None and two.get(field)]


def ratio(result: Result, other: Result, field: str) -> float | None:
    found = turn_ratios(result, other, field)
    return median(found) if found else None


def ratios(results: Results) -> list[Result]:
    """Compares each variant with torc, both with the references, and each row with its baseline."""
    found = []
    for row, by_subject in results.items():
        for subject, result in by_subject.items():
            if subject in REFERENCES:
                continue
            others = {name: by_subject.get(name, {}) for name in ["torc", *REFERENCES] if name != subject}
            if baseline := result.get("baseline"):
                others[f"its {baseline}"] = results.get(baseline, {}).get(subject, {})
            for name, other in others.items():
                values = {field: value for field in RATIOS if (value := ratio(result, other, field)) is not None}
                found += [{"row": row, "of": subject, "to": name, **values}] if values else []
    return found


def judge(results: Results) -> list[Result]:
    """Evaluates the aims whose rows were measured, for torc and each variant."""
    verdicts = []
    for aim in AIMS:
        for subject, result in results.get(aim.row, {}).items():
            name, value, other = f"{aim.row}: {COLUMNS[aim.field]}", result.get(aim.field), {}
            if other_name := aim.other_row or aim.other_subject:
                other = results.get(aim.other_row or aim.row, {}).get(aim.other_subject or subject, {})
                name, value = f"{name}, relative to {other_name}", ratio(result, other, aim.field)
            if value is None or subject in REFERENCES:
                continue
            caveats = [one["note"] for one in (result, other) if "note" in one]
            if any(one.get(field) for one in (result, other) for field in ("errors", "missing", "failed")):
                caveats.append("some operations failed or found no record")
            met = value <= aim.bound if aim.relation == "≤" else value >= aim.bound
            bound = f"{aim.relation} {aim.bound}"
            verdicts.append({"name": name, "of": subject, "value": value, "aim": bound, "met": met, "caveats": caveats})
    return verdicts


def number(value: float | None) -> str:
    """Rounds to three significant digits, or to two below 1. Counts stay exact."""
    if value is None or isinstance(value, int):
        return "" if value is None else f"{value:,}"
    if abs(value) < 0.001:
        return "0"
    digits = 3 if abs(value) >= 1 else 2
    rounded = f"{value:.{digits - 1}e}"
    return f"{float(rounded):,.{max(0, digits - 1 - int(rounded.partition('e')[2]))}f}"


def table(title: str, header: Sequence[str], rows: Iterable[Sequence[str]]) -> list[str]:
    lines = ["| " + " | ".join(cells) + " |" for cells in rows]
    if not lines:
        return []
    return [f"## {title}", "", "| " + " | ".join(header) + " |", "|---" * len(header) + "|", *lines, ""]


def figures(result: Result) -> str:
    parts = [f"{number(result[name])} {COLUMNS[name]}" for name in SUMMARY if result.get(name) is not None]
    return ", ".join(parts + ([f"{result['errors']:,} errors"] if result.get("errors") else []))


def threads(costs: dict[str, Result]) -> list[list[str]]:
    least = sum(cost["all"] for cost in costs.values()) * THREAD_SHARE_MIN
    return [[name, number(one["all"]), number(one["busiest"])] for name, one in costs.items() if one["all"] > least]


def notes(result: Result) -> list[str]:
    found = [f"{state}: {' '.join(result[state].split())}" for state in ("skipped", "failed") if state in result]
    found += [result["note"]] if "note" in result else []
    found += [f"{count:,} x {reason}" for reason, count in result.get("reasons", {}).items()]
    found += [f"{result['missing']:,} reads found no record"] if result.get("missing") else []
    found += [f"{node} killed: gap {number(gap)} ms" for node, gap in result.get("gap_ms_by_victim", {}).items()]
    return found


def spread(values: list[float]) -> str:
    """Formats the median, and the range if there are several values."""
    if len(values) < 2:
        return "".join(map(number, values))
    return f"{number(median(values))} ({number(min(values))} to {number(max(values))})"


def tail_latencies(results: Results) -> list[str]:
    def cells(result: Result, baseline: Result) -> list[str]:
        turns = [turn["p999_ms"] for turn in result["turns"] or [result] if "p999_ms" in turn]
        tail = [spread(turns), spread(turn_ratios(result, baseline, "p999_ms"))]
        failed = f"{result['errors']:,} of {result['errors'] + result['succeeded']:,}"
        return [number(result["p50_ms"]), number(result["p99_ms"]), *tail, failed]

    return table(
        "Tail latency: medians of the turns, and their range",
        ["row", "of", "p50 ms", "p99 ms", "p99.9 ms", "p99.9 relative to healthy", "failed"],
        (
            [row, name, *cells(result, results.get(result["baseline"], {}).get(name, {}))]
            for row, by_name in results.items()
            for name, result in by_name.items()
            if "p999_ms" in result
        ),
    )


def markdown(report: dict[str, Any]) -> str:
    results: Results = report["rows"]
    subjects = list(report["subjects"])
    measured = [(row, name, by_name[name]) for row, by_name in results.items() for name in subjects if name in by_name]
    columns = [name for name in COLUMNS if any(result.get(name) is not None for _, _, result in measured)]
    machine = report["machine"]
    lines = [f"{machine['cores']} cores ({machine['cpu']}), {machine['memory_gib']} GiB, Linux {machine['kernel']}", ""]
    lines += [f"- {name}: " + ", ".join(filter(None, report["subjects"][name].values())) for name in subjects] + [""]
    lines += table(
        "Summary",
        ["row", "workload", "figure", *subjects],
        (
            [row, report["workloads"].get(row, ""), COLUMNS[field], *cells]
            for row, by_name in results.items()
            for field in SUMMARY
            if any(cells := [number(by_name.get(name, {}).get(field)) for name in subjects])
        ),
    )
    lines += table(
        "Details",
        ["row", "of", *(COLUMNS[name] for name in columns)],
        ([row, name, *(number(result.get(column)) for column in columns)] for row, name, result in measured),
    )
    for field, title in [("threads", "CPU by thread, µs per operation"), ("idle_threads", "Idle CPU by thread, %")]:
        lines += table(
            title,
            ["row", "of", "thread name", "all threads", "busiest thread"],
            ([row, name, *cells] for row, name, result in measured for cells in threads(result.get(field, {}))),
        )
    lines += tail_latencies(results)
    compared = ratios(results)
    columns = [name for name in RATIOS if any(name in one for one in compared)]
    lines += table(
        "Ratios",
        ["row", "of", "to", *(COLUMNS[name] for name in columns)],
        ([one["row"], one["of"], one["to"], *(number(one.get(name)) for name in columns)] for one in compared),
    )
    lines += table(
        "Aims",
        ["figure", "of", "measured", "aim", "verdict"],
        ([aim["name"], aim["of"], number(aim["value"]), aim["aim"], verdict(aim)] for aim in judge(results)),
    )
    lines += table(
        "Notes",
        ["row", "of", "note"],
        ([row, name, "; ".join(notes(result))] for row, name, result in measured if notes(result)),
    )
    return "\n".join(lines)


def verdict(aim: Result) -> str:
    return "; ".join(["met" if aim["met"] else "**missed**", *aim["caveats"]])
