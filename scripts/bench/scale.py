#!/usr/bin/env python3
"""Measures torc, optionally beside other builds or settings, etcd, Valkey, Nginx and an earlier run.

Prints Markdown tables. All subjects of a stage run at the same time and are measured in alternating turns. The
others stay idle meanwhile, because pausing them would trigger failure detection and repair. A figure is the median
of the turns, and a ratio the median of the ratios within a turn. Errors are totals, and peak memory is the maximum.

CPU and context switches are those of all nodes per successful operation, and memory and disk space those of the
largest node. Write amplification is bytes written per value byte that a replica stores: by the nodes during the run,
by the nodes until compaction has settled, and by the whole device. Disk reads are also those of the whole device, so
use a quiet machine. Needs Linux. The large rows need about 20 GB in $TMPDIR and 8 GB of memory for each subject.
All traffic stays on loopback.
"""

import argparse
import contextlib
import json
import os
import re
import signal
import subprocess
import sys
import tempfile
import time
from dataclasses import replace
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any

import chart
import counters
import data_rows
import deployment_rows
import fault_rows
import machine_rows
import partition_rows
import queue_rows
import resp_rows
import rows as http_rows
import size_rows
import store_rows
import tables
from clusters import BenchError, Cluster, Etcd, Nginx, Server, Torc, Unsupported, Valkey
from rows import Bench, Result, Row, Scale, Stage

STAGES = [*http_rows.STAGES, *data_rows.STAGES, *resp_rows.STAGES, *deployment_rows.STAGES, *fault_rows.STAGES]
STAGES += size_rows.STAGES
STAGES += queue_rows.STAGES
STAGES += store_rows.STAGES
STAGES += partition_rows.STAGES
STAGES += machine_rows.STAGES
OTHERS: dict[str, type[Cluster]] = {"etcd": Etcd, "nginx": Nginx, "valkey": Valkey}
# Each row and its group, by name.
ROWS = {row.name: (row, stage.group) for stage in STAGES for row in stage.rows}


def positive(text: str) -> float:
    if not 0 < float(text) <= 3600:
        raise argparse.ArgumentTypeError("must be above 0 and at most 3600")
    return float(text)


def core_count(text: str) -> int:
    if not text.isdecimal() or not 1 <= int(text) <= 1024:
        raise argparse.ArgumentTypeError("the number of cores must be 1 to 1024")
    return int(text)


def assignment(text: str) -> tuple[str, str]:
    """Parses KEY=VALUE. Accepts the TOML form too: memory = "512MiB"."""
    name, equals, value = text.partition("=")
    if not equals:
        raise argparse.ArgumentTypeError(f"`{text}` is not KEY=VALUE")
    return name.strip(), value.strip(' "')


def variant(text: str) -> tuple[str, Server]:
    name, _, options = text.partition(":")
    if not re.fullmatch(r"[\w.-]+", name) or name in ("torc", *tables.REFERENCES):
        raise argparse.ArgumentTypeError(f"`{name}` cannot be the name of a variant")
    server = Server("")
    # A value may contain commas.
    for kind, value in map(assignment, re.split(r",(?=(?:bin|cores|set|env)=)", options) if options else []):
        if kind == "bin":
            server = replace(server, binary=value)
        elif kind == "cores":
            server = server.on_machine(cores=core_count(value))
        elif kind in ("set", "env"):
            (server.settings if kind == "set" else server.environment).update([assignment(value)])
        else:
            raise argparse.ArgumentTypeError(f"`{kind}` is not bin, cores, set or env")
    return name, server


def matching(pattern: str) -> set[str]:
    return {name for name, (_, group) in ROWS.items() if pattern == group or fnmatchcase(name, pattern)}


def parse_arguments() -> argparse.Namespace:
    listing = "\n".join(f"  {name:25} {group:13} {row.description}" for name, (row, group) in ROWS.items())
    parser = argparse.ArgumentParser(
        description=__doc__,
        epilog=f"rows and their groups:\n{listing}",
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("torc", nargs="?", help="torc binary that the nodes run")
    add("--generator", metavar="BINARY", help="torc binary that generates the load (default: the same)")
    add("--size", choices=["small", "large"], default="small", help="large adds the slow rows (default: small)")
    add("--rows", metavar="NAME,...", help="run these rows, groups or patterns (growth-*-1x) instead of --size")
    add("--turns", type=int, default=1, help="measurements of each row and subject (default: 1)")
    add("--set", metavar="KEY=VALUE", type=assignment, action="append", default=[], help="setting of all torc nodes")
    add("--cores", metavar="N", type=core_count, help="give all torc nodes the defaults of a machine with N cores")
    add(
        "--variant",
        metavar="NAME:bin=PATH,cores=N,set=KEY=VALUE,env=VAR=VALUE",
        type=variant,
        action="append",
        default=[],
        help="also measure torc with these differences; each part is optional, and set and env may be repeated",
    )
    add("--durability", choices=["fsync", "interval", "os"], default="fsync", help="of torc (default: fsync)")
    add("--etcd", metavar="BINARY", nargs="?", const="etcd", help="also run the applicable rows on three etcd nodes")
    add("--valkey", metavar="BINARY", nargs="?", const="valkey-server", help="also run some rows on three Valkey nodes")
    add("--nginx", metavar="BINARY", nargs="?", const="nginx", help="also run `get` on a bare Nginx")
    add("--before", metavar="FILE", type=Path, help="JSON of an earlier run, to show beside this one")
    add("--json", metavar="FILE", type=Path, help="write the results here, after every row")
    add("--chart", metavar="FILE", type=Path, help="write an SVG chart of torc's and etcd's rates")
    add("--report", metavar="FILE", type=Path, nargs="+", help="measure nothing, and report the rows of these results")
    add("--scale", metavar="FACTOR", type=positive, default=1, help="scale keys, nodes and seconds, such as 0.01")
    add("--keys", type=int, help="number of keys in every stage")
    add("--seconds", type=positive, help="duration of every measurement")
    add("--rate", type=int, help=f"operations per second in the group `faults` (default: {fault_rows.RATE})")
    arguments = parser.parse_args()
    arguments.generator = arguments.generator or arguments.torc
    if bool(arguments.torc) == bool(arguments.report):
        parser.error("give either a torc binary or --report")
    if arguments.scale > 1 or any(n is not None and n < 1 for n in (arguments.turns, arguments.keys, arguments.rate)):
        parser.error("--scale must be at most 1, and --keys, --rate and --turns at least 1")
    if len(dict(arguments.variant)) < len(arguments.variant):
        parser.error("two variants have the same name")
    patterns = arguments.rows.split(",") if arguments.rows else ["small", arguments.size]
    if unknown := [pattern for pattern in patterns if not matching(pattern)]:
        parser.error(f"unknown rows: {', '.join(unknown)}; --help lists them")
    arguments.selection = set().union(*map(matching, patterns))
    return arguments


def output_of(*command: str) -> str:
    try:
        done = subprocess.run(command, capture_output=True, text=True, check=True, timeout=60)
    except (OSError, subprocess.SubprocessError) as error:
        raise SystemExit(f"cannot run {command[0]}: {error}") from None
    return done.stdout or done.stderr


def read_report(paths: list[Path]) -> dict[str, Any]:
    """Merges result files. A row comes from the last file that has it."""
    merged: dict[str, Any] = {"subjects": {}, "workloads": {}, "rows": {}}
    for path in paths:
        try:
            report = json.loads(path.read_text())
            merged = {name: part | report[name] for name, part in merged.items() if name != "machine"}
            merged["machine"] = report["machine"]
        except (OSError, ValueError, KeyError, TypeError) as error:
            raise SystemExit(f"cannot read results from {path}: {error!r}") from None
    return merged


def plan(stage: Stage, selection: set[str], subject: str) -> list[Row]:
    """Returns the rows of a stage that a subject runs: those selected, their baselines, and the loads before them."""
    wanted = selection | {row.baseline for row in stage.rows if row.name in selection}
    planned: list[Row] = []
    for row in reversed(stage.rows):
        applies = {"etcd": row.on_etcd, "nginx": row.on_nginx, "valkey": row.on_valkey}.get(subject, True)
        if applies and (row.name in wanted or (row.loads and planned)):
            planned.insert(0, row)
    return planned


class Run:
    """The selected rows on each subject, and the report so far."""

    def __init__(self, arguments: argparse.Namespace) -> None:
        self.arguments = arguments
        self.scale = Scale(arguments.scale, arguments.keys, arguments.seconds, arguments.rate)
        self.started = time.monotonic()
        self.results: tables.Results = {}
        self.before: tables.Results = {}
        settings = {"durability": arguments.durability, **dict(arguments.set)}
        machine = Server("").on_machine(arguments.cores).environment
        self.servers = {
            name: Server(server.binary or arguments.torc, settings | server.settings, machine | server.environment)
            for name, server in [("torc", Server("")), *arguments.variant]
        }
        self.servers |= {name: Server(binary) for name in OTHERS if (binary := getattr(arguments, name))}
        self.subjects = {name: self.describe(name, server) for name, server in self.servers.items()}
        if arguments.before:
            earlier = read_report([arguments.before])
            self.before, self.subjects["before"] = earlier["rows"], earlier["subjects"]["torc"]

    def describe(self, subject: str, server: Server) -> dict[str, str]:
        sizes = {name: getattr(self.arguments, name) for name in ("turns", "scale", "keys", "seconds", "rate")}
        return {
            "version": output_of(server.binary, "-v" if subject == "nginx" else "--version").partition("\n")[0],
            "date": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime()),
            "settings": " ".join(map("=".join, (server.settings | server.environment).items())),
            "size": " ".join(f"{name}={value:.10g}" for name, value in sizes.items() if value),
        }

    def report(self) -> dict[str, Any]:
        return {
            "machine": {
                "cores": len(os.sched_getaffinity(0)),
                "cpu": counters.proc_field("/proc/cpuinfo", "model name") or os.uname().machine,
                "memory_gib": round(os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") / 2**30, 1),
                "kernel": os.uname().release,
            },
            "subjects": self.subjects,
            "workloads": {name: ROWS[name][0].description for name in self.results},
            "rows": self.results,
            "ratios": tables.ratios(self.results),
            "aims": tables.judge(self.results),
        }

    def save(self) -> None:
        if self.arguments.json:
            self.arguments.json.write_text(json.dumps(self.report(), indent=1) + "\n")

    def log(self, text: str) -> None:
        print(f"[{time.monotonic() - self.started:4.0f} s] {text}", file=sys.stderr)

    def record(self, row: Row, subject: str, result: Result) -> None:
        """Adds one turn."""
        by_subject = self.results.setdefault(row.name, {})
        by_subject[subject] = tables.combine([*by_subject.get(subject, {}).get("turns", []), result])
        by_subject[subject]["baseline"] = row.baseline
        if earlier := self.before.get(row.name, {}).get("torc"):
            by_subject["before"] = earlier | {"turns": []}
        self.log(f"{subject} {row.name}: " + "; ".join(filter(None, [tables.figures(result), *tables.notes(result)])))
        self.save()

    def prepare(self, stage: Stage, subject: str, stack: contextlib.ExitStack) -> Bench:
        kind = OTHERS.get(subject, stage.kind)
        nodes = len(os.sched_getaffinity(0)) if kind is Nginx else self.scale.nodes(stage.nodes)
        server = replace(self.servers[subject], settings=stage.settings | self.servers[subject].settings)
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="torc-bench-")))
        cluster = kind(server, directory, nodes, stage.bucket)
        stack.callback(cluster.kill)
        if isinstance(cluster, Torc):
            cluster.serves_resp = stage.resp
        cluster.create()
        self.log(f"{subject} runs in {directory} as processes {','.join(map(str, cluster.pids()))}")
        bench = Bench(cluster, self.arguments.generator, self.scale, self.scale.keys(stage.keys))
        stack.enter_context(bench.row_resources)
        if stage.fill and kind is not Nginx:
            bench.fill()
        return bench

    def turn(self, row: Row, subject: str, bench: Bench) -> bool:
        """Measures a row once. No failure ends the stage, whose data may have taken long to load."""
        try:
            self.record(row, subject, row.measure(bench) | {"nodes": len(bench.cluster.nodes)})
            return True
        except Exception as error:
            self.record(row, subject, describe_error(error))
        try:
            bench.cluster.start()
        except BenchError as error:
            self.log(f"{subject} has not recovered: {error}")
        return False

    def stage(self, stage: Stage) -> None:
        plans = {subject: plan(stage, self.arguments.selection, subject) for subject in self.servers}
        with contextlib.ExitStack() as stack:
            benches: dict[str, Bench] = {}
            for subject in filter(plans.get, plans):
                try:
                    benches[subject] = self.prepare(stage, subject, stack)
                except Exception as error:
                    for row in plans[subject]:
                        self.record(row, subject, describe_error(error))
            for row in plans["torc"]:
                peers = [other.name for other in plans["torc"] if row.baseline and other.baseline == row.baseline]
                if any(row.name == other.baseline for other in plans["torc"]) or row.name in peers[1:]:
                    continue
                names = (row.baseline, row.name, *peers)
                pending = [(one, name) for name in benches for one in plans[name] if one.name in names]
                for turn in range(1 if row.once or row.loads else self.arguments.turns):
                    # Reversing the order cancels a steady drift of the machine's speed.
                    for one, subject in pending[:: -1 if turn % 2 else 1]:
                        benches[subject].first_turn = turn == 0
                        if self.turn(one, subject, benches[subject]):
                            continue
                        pending.remove((one, subject))
                        if one.loads:
                            self.log(f"{subject} skips the rest of the stage, which needs {one.name}")
                            benches.pop(subject).cluster.kill()
                for bench in benches.values():
                    bench.row_resources.close()


def describe_error(error: Exception) -> Result:
    text = str(error) if isinstance(error, BenchError | Unsupported) else repr(error)
    return {"skipped" if isinstance(error, Unsupported) else "failed": text}


def publish(report: dict[str, Any], chart_path: Path | None) -> None:
    print(tables.markdown(report))
    if chart_path:
        try:
            chart_path.write_text(chart.svg(report["rows"]))
        except (OSError, ValueError) as error:
            raise SystemExit(f"cannot write {chart_path}: {error}") from None


def main() -> int:
    arguments = parse_arguments()
    if arguments.report:
        publish(read_report(arguments.report), arguments.chart)
        return 0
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
        for stage in STAGES:
            run.stage(stage)
    except KeyboardInterrupt:
        print("interrupted", file=sys.stderr)
        return 130
    finally:
        publish(run.report(), arguments.chart)
    return int(any("failed" in by.get(name, {}) for by in run.results.values() for name in run.servers))


if __name__ == "__main__":
    sys.exit(main())
