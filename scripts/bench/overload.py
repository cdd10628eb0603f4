#!/usr/bin/env python3
"""Overloads one bucket of three nodes in several ways, and measures it beside a quiet bucket. Needs wrk.

Each row runs twice: with enough clients to reach the peak rate, and with a crowd that retries at once. Meanwhile one
client reads a key of another bucket through the same node. All traffic stays on loopback.
"""

import argparse
import contextlib
import re
import resource
import subprocess
import tempfile
import time
from collections.abc import Callable
from dataclasses import dataclass
from http.client import HTTPConnection, HTTPException
from pathlib import Path

from clusters import BUCKET, HOST, BenchError, Server, Torc, request

LARGE_KEYS = 64
QUIET_KEY = "/kv/default/quiet"
QUIET_PAUSE_SECONDS = 0.002
# Defines `path`, `json` and `repeated` for the rows, each of which defines `make(n)` for its nth request.
SCRIPT = """
local path, json = "/kv/%(bucket)s", {["Content-Type"] = "application/json"}
local function repeated(count, op)
  local ops = {}
  for i = 1, count do ops[i] = string.format(op, i) end
  return wrk.format("POST", path .. "/_txn", json, '{"ops":[' .. table.concat(ops, ",") .. "]}")
end
local function make(n) return %(request)s end
local requests, sent = {}, 0
function init() for n = 1, %(variants)d do requests[n] = make(n) end end
function request() sent = sent + 1; return requests[sent %% #requests + 1] end
function done(summary)
  print("result", summary.requests, summary.errors.status, summary.duration)
end
"""


@dataclass(frozen=True)
class Row:
    request: str
    peak_clients: int
    crowd_clients: int
    variants: int = LARGE_KEYS


ROWS = {
    "get": Row('wrk.format("GET", path .. "/small/" .. n)', 128, 2000),
    "counter": Row('wrk.format("POST", path .. "/counter?incr=1")', 128, 2000),
    "get-1mib": Row('wrk.format("GET", path .. "/large/" .. n)', 8, 400),
    "put-1mib": Row('wrk.format("PUT", path .. "/large/" .. n, nil, string.rep("v", 2^20))', 8, 200),
    "expire-1mib": Row('wrk.format("POST", path .. "/large/" .. n .. "?expire=1d")', 8, 400),
    "snapshot-16mib": Row("""repeated(16, '{"op":"get","key":"large/%d"}')""", 2, 100),
    "transaction-256": Row("""repeated(256, '{"op":"put","key":"wide/' .. n .. '/%d","value":"v"}')""", 4, 200, 1000),
    "scan": Row('wrk.format("GET", path .. "?prefix=wide/&limit=1000&values=true")', 4, 400),
}


@dataclass(frozen=True)
class Quiet:
    failed_share: float
    p99_ms: float


def probe(port: int, goes_on: Callable[[], bool]) -> Quiet:
    """Reads the quiet bucket while `goes_on`."""
    seconds, failed = [], 0
    with contextlib.closing(HTTPConnection(HOST, port, timeout=10)) as connection:
        while goes_on():
            began = time.monotonic()
            try:
                connection.request("GET", QUIET_KEY)
                response = connection.getresponse()
                response.read()
                failed += response.status != 200
            except (OSError, HTTPException):
                connection.close()
                failed += 1
            seconds.append(time.monotonic() - began)
            time.sleep(QUIET_PAUSE_SECONDS)
    return Quiet(failed / len(seconds), 1000 * sorted(seconds)[len(seconds) * 99 // 100])


def load(cluster: Torc, row: Row, clients: int, seconds: int) -> tuple[float, float, Quiet]:
    """Returns the successful and the answered requests per second, and the quiet bucket's results."""
    script, port = cluster.directory / "wrk.lua", cluster.nodes[0].port
    script.write_text(SCRIPT % {"bucket": BUCKET, "request": row.request, "variants": row.variants})
    command = ["wrk", "-t1", f"-c{clients}", f"-d{seconds}s", "--timeout=30s", f"-s{script}", f"http://{HOST}:{port}"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as wrk:
        quiet = probe(port, lambda: wrk.poll() is None)
        results = re.findall(r"^result(.*)", wrk.communicate()[0], re.MULTILINE)
    if not results:
        raise BenchError(f"wrk exited with status {wrk.returncode}")
    answered, refused, micros = map(float, results[0].split())
    return (answered - refused) * 1e6 / micros, answered * 1e6 / micros, quiet


def recovery_seconds(cluster: Torc) -> float:
    """Waits until the loaded bucket serves a scan and a write within 200 ms, and the node reports no overload."""
    port, began = cluster.nodes[0].port, time.monotonic()

    def has_recovered() -> bool:
        asked = time.monotonic()
        statuses = [request(port, f"/kv/{BUCKET}?limit=100")[0], request(port, f"/kv/{BUCKET}/probe", "PUT", 1)[0]]
        is_quick = time.monotonic() - asked < 0.2
        return statuses == [200, 204] and is_quick and b'"overloaded"' not in request(port, "/health")[1]

    cluster.wait_until("the recovery", has_recovered)
    return time.monotonic() - began


def fill(cluster: Torc) -> None:
    port = cluster.nodes[0].port
    values = {QUIET_KEY: "v"}
    for number in range(1, LARGE_KEYS + 1):
        values |= {f"/kv/{BUCKET}/small/{number}": "v", f"/kv/{BUCKET}/large/{number}": "v" * (2**20 - 2)}
    values |= {f"/kv/{BUCKET}/wide/{number}": "v" for number in range(1000)}
    for path, value in values.items():
        if (status := request(port, f"{path}?deadline=20s", "PUT", value)[0]) != 204:
            raise BenchError(f"PUT {path} returned {status}")


def measure(cluster: Torc, names: list[str], seconds: int) -> None:
    end = time.monotonic() + seconds
    usual = probe(cluster.nodes[0].port, lambda: time.monotonic() < end)
    print(f"The quiet bucket's p99 is {usual.p99_ms:.2f} ms without load.\n")
    print("| Row | Peak/s | Crowd: sent/s | completed/s | of peak | Quiet: failed | p99 ms | at peak | Recovery s |")
    print("|---" * 9 + "|")
    for name in names:
        row = ROWS[name]
        peak, _, at_peak = load(cluster, row, row.peak_clients, seconds)
        recovery_seconds(cluster)
        completed, sent, quiet = load(cluster, row, row.crowd_clients, seconds)
        rates = f"{peak:.0f} | {sent:.0f} | {completed:.0f} | {completed / peak:.2f}"
        others = f"{quiet.failed_share:.1%} | {quiet.p99_ms:.1f} | {at_peak.p99_ms:.1f}"
        print(f"| {name} | {rates} | {others} | {recovery_seconds(cluster):.1f} |", flush=True)
    peaks = [re.findall(r"VmHWM:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())[0] for pid in cluster.pids()]
    print(f"\nThe highest resident size was {max(map(int, peaks)) >> 10} MiB.")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("torc", help="torc binary that the nodes run")
    parser.add_argument("--rows", nargs="+", choices=list(ROWS), default=list(ROWS))
    parser.add_argument("--seconds", type=int, default=8, help="duration of each measurement (default: 8)")
    parser.add_argument("--memory", default="512MiB", help="the nodes' setting (default: 512MiB)")
    arguments = parser.parse_args()
    files_max = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
    with tempfile.TemporaryDirectory() as directory:
        server = Server(arguments.torc, {"memory": arguments.memory})
        cluster = Torc(server, Path(directory), 3, {"conflict": "linearizable"})
        try:
            cluster.create()
            fill(cluster)
            measure(cluster, arguments.rows, arguments.seconds)
        except BenchError as error:
            raise SystemExit(str(error)) from None
        finally:
            cluster.kill()


if __name__ == "__main__":
    main()
