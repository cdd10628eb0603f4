"""Formats the results of scale.py as Markdown, and checks them against the performance aims."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any

# Row name, then subject (before, torc or etcd), then field.
Results = dict[str, dict[str, dict[str, Any]]]

SUBJECTS = ["before", "torc", "etcd"]
COLUMNS = {
    "per_second": "ops/s",
    "mb_per_second": "MB/s",
    "p50_ms": "p50 ms",
    "p99_ms": "p99 ms",
    "errors": "errors",
    "refused": "refused",
    "unknown_outcomes": "unknown outcome",
    "gap_ms": "longest gap ms",
    "cpu_us": "CPU µs/op",
    "cpu_us_net": "CPU µs/op less idle",
    "idle_cpu_percent": "idle CPU %/node",
    "logical_read_bytes": "read B/op",
    "disk_read_bytes": "disk B/op",
    "disk_reads": "disk reads/op",
    "amplification": "write amp.",
    "amplification_settled": "amp. settled",
    "amplification_device": "amp. on device",
    "peak_rss_mib": "peak RSS MiB",
}
SUMMARY = {
    "per_second": "{}/s",
    "p99_ms": "p99 {} ms",
    "cpu_us": "{} µs",
    "amplification": "amplification {}",
    "idle_cpu_percent": "idle {} %",
    "gap_ms": "gap {} ms",
}
# Threads below this share of a row's CPU appear only in the JSON.
THREAD_SHARE_MIN = 0.01


@dataclass(frozen=True)
class Aim:
    """A bound on a field of torc's row, or on its ratio to the same field of another row or subject."""

    row: str
    field: str
    relation: str
    bound: float
    other_row: str | None = None
    other_subject: str | None = None


AIMS = [
    Aim("get", "cpu_us", "≤", 1, other_subject="before"),
    Aim("put", "cpu_us", "≤", 1, other_subject="before"),
    Aim("get-large", "cpu_us", "≤", 1.7, "get"),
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
    Aim("idle-large", "idle_cpu_percent", "≤", 2),
    Aim("prefix-latency", "p50_ms", "≤", 5, "get-latency"),
    Aim("ycsb-e", "per_second", "≥", 1, other_subject="etcd"),
    Aim("ycsb-e-large", "per_second", "≥", 1, other_subject="etcd"),
    Aim("put", "cpu_us", "≤", 1.15, "put-unordered"),
    Aim("put-large", "cpu_us", "≤", 1.15, "put-large-unordered"),
    Aim("watch", "p99_ms", "≤", 50),
    Aim("cas", "per_second", "≥", 2, other_subject="etcd"),
    Aim("get-linearizable", "per_second", "≥", 3, other_subject="etcd"),
    Aim("incr-hot", "per_second", "≥", 1, "incr"),
    Aim("failover", "gap_ms", "≤", 300),
]


def judge(results: Results) -> list[dict[str, Any]]:
    """Evaluates the aims whose rows were measured."""
    verdicts = []
    for aim in AIMS:
        result = results.get(aim.row, {}).get("torc", {})
        name, value, used = f"{aim.row}: {COLUMNS[aim.field]}", result.get(aim.field), [result]
        if other_name := aim.other_row or aim.other_subject:
            other = results.get(aim.other_row or aim.row, {}).get(aim.other_subject or "torc", {})
            name += f", relative to {other_name}"
            value = value / other[aim.field] if value is not None and other.get(aim.field) else None
            used.append(other)
        if value is None:
            continue
        caveats = [one["note"] for one in used if "note" in one]
        if any(one.get("errors") or one.get("missing") for one in used):
            caveats.append("some operations failed or found no record")
        met = value <= aim.bound if aim.relation == "≤" else value >= aim.bound
        verdicts.append(
            {"name": name, "value": value, "aim": f"{aim.relation} {aim.bound}", "met": met, "caveats": caveats}
        )
    return verdicts


def number(value: float | None) -> str:
    if value is None:
        return ""
    if isinstance(value, int) or abs(value) >= 100:
        return f"{value:,.0f}"
    return f"{value:.1f}" if abs(value) >= 10 else f"{value:.2f}"


def table(title: str, header: Sequence[str], rows: Iterable[Sequence[str]]) -> list[str]:
    lines = ["| " + " | ".join(cells) + " |" for cells in rows]
    if not lines:
        return []
    return [f"## {title}", "", "| " + " | ".join(header) + " |", "|---" * len(header) + "|", *lines, ""]


def summary(result: dict[str, Any]) -> str:
    return next((state for state in ("skipped", "failed") if state in result), figures(result))


def figures(result: dict[str, Any]) -> str:
    parts = [text.format(number(result[name])) for name, text in SUMMARY.items() if name in result]
    return ", ".join(parts + ([f"**{result['errors']:,} errors**"] if result.get("errors") else []))


def threads(costs: dict[str, dict[str, Any]]) -> str:
    total = sum(cost["all"] for cost in costs.values())
    return ", ".join(
        f"{name} {number(cost['all'])}" + (f" ({number(cost['busiest'])})" if cost["busiest"] else "")
        for name, cost in costs.items()
        if cost["all"] > total * THREAD_SHARE_MIN
    )


def notes(result: dict[str, Any]) -> list[str]:
    found = [f"{state}: {' '.join(result[state].split())}" for state in ("skipped", "failed") if state in result]
    found += [result["note"]] if "note" in result else []
    found += [f"{count:,} x {reason}" for reason, count in result.get("reasons", {}).items()]
    found += [f"{result['missing']:,} reads found no record"] if result.get("missing") else []
    found += [f"{node} killed: gap {number(gap)} ms" for node, gap in result.get("gap_ms_by_victim", {}).items()]
    return found


def markdown(report: dict[str, Any]) -> str:
    results: Results = report["rows"]
    subjects = [subject for subject in SUBJECTS if subject in report["subjects"]]
    measured = [(row, name, by_name[name]) for row, by_name in results.items() for name in subjects if name in by_name]
    columns = [name for name in COLUMNS if any(result.get(name) is not None for _, _, result in measured)]
    machine = report["machine"]
    lines = [f"{machine['cores']} cores ({machine['cpu']}), {machine['memory_gib']} GiB, Linux {machine['kernel']}", ""]
    lines += [f"- {name}: " + ", ".join(report["subjects"][name].values()) for name in subjects] + [""]
    lines += table(
        "Summary",
        ["row", "workload", *subjects],
        (
            [row, report["workloads"].get(row, ""), *(summary(by_name.get(name, {})) for name in subjects)]
            for row, by_name in results.items()
        ),
    )
    lines += table(
        "Details",
        ["row", "of", *(COLUMNS[name] for name in columns)],
        (
            [row, name, *(number(result.get(column)) for column in columns)]
            for row, name, result in measured
            if "skipped" not in result and "failed" not in result
        ),
    )
    for field, title in [("threads", "CPU by thread, µs per operation"), ("idle_threads", "Idle CPU by thread, %")]:
        lines += table(
            title,
            ["row", "of", "all threads of a name (its busiest thread)"],
            ([row, name, threads(result[field])] for row, name, result in measured if field in result),
        )
    lines += table(
        "Aims",
        ["figure", "measured", "aim", "verdict"],
        (
            [aim["name"], number(aim["value"]), aim["aim"], "; ".join([verdict(aim["met"]), *aim["caveats"]])]
            for aim in report["aims"]
        ),
    )
    lines += table(
        "Notes",
        ["row", "of", "note"],
        ([row, name, "; ".join(notes(result))] for row, name, result in measured if notes(result)),
    )
    return "\n".join(lines)


def verdict(met: bool) -> str:
    return "met" if met else "**missed**"
