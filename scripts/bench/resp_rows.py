"""Rows for the Redis protocol: redis-benchmark beside wrk over HTTP, and beside Redis itself.

Both tools send all requests to one node, from one thread, with the same keys, values and number of connections.
"""

import contextlib
import csv
import re
import shutil
import socket
import subprocess
import tempfile
from collections.abc import Iterator
from functools import partial
from pathlib import Path

from clusters import BUCKET, HOST, BenchError, Unsupported, free_ports, spawn
from rows import Bench, Result, Row, Stage

CONNECTIONS = 50
VALUE_BYTES = 1024
SECONDS = 4
PIPELINE = 16
# The names of redis-benchmark's keys.
KEY = "key:%012d"
WRK_SCRIPT = """
local requests = {}
function init()
  for number = 1, %(keys)d do
    requests[number] = wrk.format("%(method)s", string.format("%(path)s", number - 1), nil, %(body)s)
  end
end
function request() return requests[math.random(#requests)] end
function done(summary, latency)
  local e = summary.errors
  local errors = e.connect + e.read + e.write + e.status + e.timeout
  print("result", summary.requests, summary.duration, errors, latency:percentile(50), latency:percentile(99))
end
"""


def output_of(program: str, *arguments: object) -> str:
    if not shutil.which(program):
        raise Unsupported(f"{program} is not installed")
    try:
        done = subprocess.run([program, *map(str, arguments)], capture_output=True, text=True, timeout=300, check=False)
    except subprocess.TimeoutExpired:
        raise BenchError(f"{program} timed out") from None
    if done.returncode != 0:
        raise BenchError(f"{program} exited with status {done.returncode}: {done.stderr[-300:]}")
    return done.stdout


def fill(port: int, keys: int) -> None:
    """Writes every key once, unless the last one exists."""
    if output_of("redis-cli", "-p", port, "EXISTS", KEY % (keys - 1)).strip() == "1":
        return
    with contextlib.ExitStack() as stack:
        streams = []
        for first in range(CONNECTIONS):
            stream = stack.enter_context(socket.create_connection((HOST, port), timeout=60))
            numbers = range(first, keys, CONNECTIONS)
            stream.sendall("".join(f"SET {KEY % number} {'v' * VALUE_BYTES}\r\n" for number in numbers).encode())
            streams.append((stack.enter_context(stream.makefile("rb")), len(numbers)))
        for replies, count in streams:
            for _ in range(count):
                if (reply := replies.readline()) != b"+OK\r\n":
                    raise BenchError(f"SET returned {reply!r}")


def redis_benchmark(port: int, test: str, pipeline: int, bench: Bench) -> Result:
    """It takes a number of requests, so a short run, which also warms up, finds the rate. It exits at an error."""

    def run(requests: float) -> dict[str, str]:
        options = {"p": port, "t": test, "n": round(requests), "c": CONNECTIONS, "P": pipeline, "d": VALUE_BYTES}
        flags = [word for name, value in options.items() for word in (f"-{name}", value)]
        return next(csv.DictReader(output_of("redis-benchmark", *flags, "-r", bench.keys, "--csv").splitlines()))

    fill(port, bench.keys)
    trial = max(CONNECTIONS * pipeline, bench.keys)
    report = run(max(trial, float(run(trial)["rps"]) * bench.scale.seconds(SECONDS)))
    return {
        "per_second": float(report["rps"]),
        "p50_ms": float(report["p50_latency_ms"]),
        "p99_ms": float(report["p99_latency_ms"]),
        "errors": 0,
    }


def on_torc(test: str, pipeline: int, bench: Bench) -> Result:
    return redis_benchmark(bench.cluster.nodes[0].resp_port, test, pipeline, bench)


def wrk(method: str, bench: Bench) -> Result:
    node, script = bench.cluster.nodes[0], bench.cluster.directory / "wrk.lua"
    fill(node.resp_port, bench.keys)
    body = f'string.rep("v", {VALUE_BYTES})' if method == "PUT" else "nil"
    script.write_text(WRK_SCRIPT % {"keys": bench.keys, "method": method, "path": f"/kv/{BUCKET}/{KEY}", "body": body})
    for seconds in (1, max(1, round(bench.scale.seconds(SECONDS)))):
        report = output_of("wrk", "-t1", f"-c{CONNECTIONS}", f"-d{seconds}s", "-s", script, f"http://{HOST}:{node.port}")
    requests, micros, errors, p50, p99 = map(float, re.findall(r"^result(.*)", report, re.MULTILINE)[0].split())
    return {
        "per_second": (requests - errors) * 1e6 / micros,
        "p50_ms": p50 / 1000,
        "p99_ms": p99 / 1000,
        "errors": int(errors),
    }


@contextlib.contextmanager
def replicated_redis(bench: Bench) -> Iterator[int]:
    """Runs a primary and two replicas that all fsync every write, and yields the primary's port."""
    output_of("redis-server", "--version")
    primary, *replicas = free_ports(3)
    with contextlib.ExitStack() as stack:
        for port in (primary, *replicas):
            directory = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=bench.cluster.directory)))
            command = ["redis-server", "--bind", HOST, "--port", str(port), "--dir", str(directory), "--save", ""]
            command += ["--appendonly", "yes", "--appendfsync", "always", "--repl-diskless-sync-delay", "0"]
            command += ["--replicaof", HOST, str(primary)] if port != primary else []
            process = spawn(command, directory / "log", directory)
            stack.callback(process.wait)
            stack.callback(process.kill)
            bench.cluster.wait_until("Redis", partial(is_listening, port))
        state = partial(output_of, "redis-cli", "-p", primary, "INFO", "replication")
        bench.cluster.wait_until("Redis's replicas", lambda: state().count("state=online") == len(replicas))
        yield primary


def is_listening(port: int) -> bool:
    with socket.create_connection((HOST, port), timeout=1):
        return True


def on_redis(test: str, pipeline: int, bench: Bench) -> Result:
    with replicated_redis(bench) as port:
        result = redis_benchmark(port, test, pipeline, bench)
    return result | {"note": "Redis replicates asynchronously: a failover can lose acknowledged writes"}


TESTS = [("get", "get", 1), ("get-16", "get", PIPELINE), ("set", "set", 1)]


def describe(test: str, pipeline: int, server: str) -> str:
    return f"redis-benchmark {test.upper()}{f', pipeline of {pipeline}' * (pipeline > 1)}, {server}"


def torc_rows(mode: str, suffix: str) -> list[Row]:
    bucket = f"{mode} bucket"
    get, get_16, put = (
        Row(f"resp-{name}{suffix}", describe(test, pipeline, bucket), partial(on_torc, test, pipeline), on_etcd=False)
        for name, test, pipeline in TESTS
    )
    wrk_get, wrk_put = (
        Row(f"wrk-{method.lower()}{suffix}", f"wrk {method}, {bucket}", partial(wrk, method), on_etcd=False)
        for method in ("GET", "PUT")
    )
    return [wrk_get, get, get_16, wrk_put, put]


REDIS = "Redis with two asynchronous replicas and `appendfsync always`"
REDIS_ROWS = [
    Row(f"redis-{name}", describe(test, pipeline, REDIS), partial(on_redis, test, pipeline), on_etcd=False)
    for name, test, pipeline in TESTS
]
STAGES = [
    Stage("resp", [*torc_rows("lww", ""), *REDIS_ROWS], keys=10_000, fill=False, resp=True),
    Stage(
        "resp",
        torc_rows("linearizable", "-linearizable"),
        keys=10_000,
        fill=False,
        bucket={"conflict": "linearizable"},
        resp=True,
    ),
]
