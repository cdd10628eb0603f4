#!/usr/bin/env python3
"""Measures torc with large data, large values and many nodes, optionally beside etcd and an earlier run.

Prints Markdown tables. CPU is that of all nodes per successful operation, and peak memory that of the largest
node. Write amplification is bytes written per value byte that a replica stores: by the nodes during the run, by
the nodes until compaction has settled, and by the whole device. Disk reads are also those of the whole device,
so use a quiet machine. Needs Linux, and about 20 GB in $TMPDIR for the large rows. All traffic stays on loopback.
"""

import argparse
import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from http.client import HTTPException
from pathlib import Path
from typing import Any

import counters
import tables
from clusters import BenchError, Cluster, Etcd, Torc, Unsupported
from rows import STAGES, Bench, Result, Row, Scale, Stage

SETTLE_SECONDS_MAX = 60
FAILURES = (BenchError, OSError, HTTPException)


def positive(text: str) -> float:
    if not 0 < float(text) <= 3600:
        raise argparse.ArgumentTypeError("must be above 0 and at most 3600")
    return float(text)


def parse_arguments() -> argparse.Namespace:
    listing = "\n".join(f"  {row.name:20} {stage.group:13} {row.description}" for stage in STAGES for row in stage.rows)
    parser = argparse.ArgumentParser(
        description=__doc__,
        epilog=f"rows and their groups:\n{listing}",
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("torc", help="torc binary that the nodes run")
    add("--generator", metavar="BINARY", help="torc binary that generates the load (default: the same)")
    add("--size", choices=["small", "large"], default="small", help="large adds the slow rows (default: small)")
    add("--rows", metavar="NAME,...", help="run these rows or groups instead of those of --size")
    add("--set", metavar="KEY=VALUE", action="append", default=[], help="node setting, such as memory=512MiB")
    add("--durability", choices=["fsync", "interval", "os"], default="fsync", help="of torc (default: fsync)")
    add("--etcd", metavar="BINARY", nargs="?", const="etcd", help="also run the applicable rows on three etcd nodes")
    add("--before", metavar="FILE", type=Path, help="JSON of an earlier run, to show beside this one")
    add("--json", metavar="FILE", type=Path, help="write the results here, after every row")
    add("--scale", metavar="FACTOR", type=positive, default=1, help="scale keys, nodes and seconds, such as 0.01")
    add("--keys", type=int, help="number of keys in every stage")
    add("--seconds", type=positive, help="duration of every measurement")
    arguments = parser.parse_args()
    arguments.generator = arguments.generator or arguments.torc
    if arguments.scale > 1 or (arguments.keys is not None and arguments.keys < 1):
        parser.error("--scale must be at most 1, and --keys at least 1")
    arguments.selection = set(arguments.rows.split(",")) if arguments.rows else {"small", arguments.size}
    known = {name for stage in STAGES for row in stage.rows for name in (stage.group, row.name)}
    if unknown := arguments.selection - known:
        parser.error(f"unknown rows: {', '.join(sorted(unknown))}; --help lists them")
    return arguments


def output_of(*command: str) -> str:
    try:
        return subprocess.run(command, capture_output=True, text=True, check=True, timeout=60).stdout
    except (OSError, subprocess.SubprocessError) as error:
        raise SystemExit(f"cannot run {command[0]}: {error}") from None


class Run:
    """The selected rows on each subject, and the report so far."""

    def __init__(self, arguments: argparse.Namespace) -> None:
        self.arguments = arguments
        self.scale = Scale(arguments.scale, arguments.keys, arguments.seconds)
        # Accepts the TOML form too: memory = "512MiB".
        assignments = ["=".join(part.strip(' "') for part in setting.split("=", 1)) for setting in arguments.set]
        self.settings = [f"durability={arguments.durability}", *assignments]
        self.started = time.monotonic()
        self.results: tables.Results = {}
        self.before: tables.Results = {}
        self.subjects = {"torc": self.describe(arguments.torc, self.settings)}
        if arguments.etcd:
            self.subjects["etcd"] = self.describe(arguments.etcd, ["durability=fsync", "gRPC"])
        if arguments.before:
            try:
                earlier = json.loads(arguments.before.read_text())
                self.before, self.subjects["before"] = earlier["rows"], earlier["subjects"]["torc"]
            except (OSError, ValueError, KeyError, TypeError) as error:
                raise SystemExit(f"cannot read results from {arguments.before}: {error!r}") from None

    def describe(self, binary: str, settings: list[str]) -> dict[str, str]:
        sizes = {"scale": self.scale.factor, "keys": self.scale.fixed_keys, "seconds": self.scale.fixed_seconds}
        return {
            "version": output_of(binary, "--version").partition("\n")[0],
            "date": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime()),
            "settings": " ".join(settings),
            "size": " ".join(f"{name}={value:g}" for name, value in sizes.items() if value),
        }

    def report(self) -> dict[str, Any]:
        workloads = {row.name: row.description for stage in STAGES for row in stage.rows}
        workloads |= {stage.fill_row: f"first write of {stage.keys:,} keys" for stage in STAGES if stage.fill_row}
        return {
            "machine": {
                "cores": len(os.sched_getaffinity(0)),
                "cpu": counters.proc_field("/proc/cpuinfo", "model name") or os.uname().machine,
                "memory_gib": round(os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") / 2**30, 1),
                "kernel": os.uname().release,
            },
            "subjects": self.subjects,
            "workloads": {name: workloads[name] for name in self.results},
            "rows": self.results,
            "aims": tables.judge(self.results),
        }

    def save(self) -> None:
        if self.arguments.json:
            self.arguments.json.write_text(json.dumps(self.report(), indent=1) + "\n")

    def record(self, row: str, subject: str, result: Result) -> None:
        by_subject = self.results.setdefault(row, {})
        by_subject[subject] = result
        if earlier := self.before.get(row, {}).get("torc"):
            by_subject["before"] = earlier
        text = "; ".join(filter(None, [tables.figures(result), *tables.notes(result)]))
        print(f"[{time.monotonic() - self.started:4.0f} s] {subject} {row}: {text}", file=sys.stderr)
        self.save()

    def cluster(self, stage: Stage, subject: str, directory: Path) -> Cluster:
        nodes = self.scale.nodes(stage.nodes)
        if subject == "etcd":
            return Etcd(self.arguments.etcd, directory, nodes)
        return Torc(self.arguments.torc, directory, nodes, self.settings, stage.bucket)

    def stage(self, stage: Stage, subject: str, rows: list[Row]) -> None:
        with tempfile.TemporaryDirectory(prefix="torc-bench-") as directory:
            cluster = self.cluster(stage, subject, Path(directory))
            bench = Bench(cluster, self.arguments.generator, self.scale, self.scale.keys(stage.keys))
            try:
                self.prepare(stage, subject, bench)
                for row in rows:
                    try:
                        result = row.measure(bench) | {"nodes": len(cluster.nodes)}
                    except (Unsupported, *FAILURES) as error:
                        result = describe_error(error)
                    self.record(row.name, subject, result)
            except (Unsupported, *FAILURES) as error:
                for row in rows:
                    self.record(row.name, subject, describe_error(error))
            finally:
                cluster.kill()

    def prepare(self, stage: Stage, subject: str, bench: Bench) -> None:
        bench.cluster.start()
        filled = bench.fill() if stage.fill else {}
        if not bench.cluster.settle(self.scale.wait(SETTLE_SECONDS_MAX)):
            filled["note"] = "compaction had not finished when the next row began"
        if stage.fill_row:
            self.record(stage.fill_row, subject, filled)

    def all_stages(self) -> None:
        for stage in STAGES:
            rows = [row for row in stage.rows if self.arguments.selection & {stage.group, row.name}]
            if rows:
                self.stage(stage, "torc", rows)
            if self.arguments.etcd and (rows := [row for row in rows if row.on_etcd]):
                self.stage(stage, "etcd", rows)


def describe_error(error: Exception) -> Result:
    return {"skipped" if isinstance(error, Unsupported) else "failed": str(error)}


def main() -> int:
    arguments = parse_arguments()
    if "--keys-per-prefix" not in output_of(arguments.generator, "bench", "run", "--help"):
        raise SystemExit(f"{arguments.generator} is too old to generate the load; name a newer one with --generator")
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)
    run = Run(arguments)
    try:
        run.save()
    except OSError as error:
        raise SystemExit(f"cannot write {arguments.json}: {error}") from None
    try:
        run.all_stages()
    except KeyboardInterrupt:
        print("interrupted", file=sys.stderr)
        return 130
    finally:
        print(tables.markdown(run.report()))
    return int(any("failed" in by.get(name, {}) for by in run.results.values() for name in ("torc", "etcd")))


if __name__ == "__main__":
    sys.exit(main())
