#!/usr/bin/env python3
"""Measures the speed and peak memory of backup, restore and export on three local nodes.

    backup.py TORC_BINARY [KEYS ...]      default: 100000 1000000

Values are 1 KiB of incompressible bytes. Needs tar, zstd and about 9 KiB of space in $TMPDIR for each
key. Exits with 1 if a command exceeds the memory bound or the incremental backup is too large.
"""

import base64
import contextlib
import json
import os
import socket
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

MEMORY_MAX_MIB = 256
INCREMENTAL_MAX = 0.05


@dataclass
class Usage:
    seconds: float
    peak_mib: float


def measure(*command: str | Path) -> Usage:
    started = time.monotonic()
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as child:
        _, status, usage = os.wait4(child.pid, 0)
    if status != 0:
        raise SystemExit(f"failed: {command}")
    return Usage(time.monotonic() - started, usage.ru_maxrss / 1024)


@contextlib.contextmanager
def cluster(torc: str) -> Iterator[Path]:
    """Starts three nodes and points torc commands at them. Yields one node's data directory."""
    with contextlib.ExitStack() as stack:
        sockets = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(9)]
        addresses = [f"127.0.0.1:{one.getsockname()[1]}" for one in sockets]
    http, admin, peer = addresses[:3], addresses[3:6], addresses[6:]
    os.environ.update(TORC_NODE_URL=",".join(http), TORC_ADMIN_URL=",".join(admin))
    with contextlib.ExitStack() as stack:
        root = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        threads = max(1, len(os.sched_getaffinity(0)) // 3)
        environment = {"HOME": str(root), "TOKIO_WORKER_THREADS": str(threads), "TORC_LOG": "error"}
        for i in range(3):
            command = [torc, "serve", "--name", f"node-{i}", "--data", str(root / str(i))]
            command += ["--http", http[i], "--admin", admin[i], "--peer", peer[i]]
            command += ["--join", peer[0]] if i else ["--bootstrap"]
            node = stack.enter_context(subprocess.Popen(command, env=environment))
            stack.callback(node.kill)
        for address in admin:
            measure(torc, "status", "--admin", address, "--until", "healthy")
        yield root / "0"


def fill(keys: int) -> None:
    node = os.environ["TORC_NODE_URL"].split(",")[0]

    def send(first: int) -> None:
        lines = [
            b'{"op":"put","encoding":"base64","key":"%s","value":"%s"}'
            % (base64.b64encode(b"key-%d" % number), base64.b64encode(os.urandom(1024)))
            for number in range(first, min(keys, first + 500))
        ]
        url = f"http://{node}/kv/default/_batch?deadline=60s"
        request = urllib.request.Request(url, b"\n".join(lines), {"Content-Type": "application/x-ndjson"})
        for _ in range(10):
            with urllib.request.urlopen(request, timeout=90) as response:
                if response.read().count(b'"status":204') == len(lines):
                    return
            time.sleep(1)
        raise SystemExit("the cluster refuses writes")

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(send, range(0, keys, 500)))


def single_put_rate(torc: str, keys: int) -> float:
    """Measures PUTs of 1 KiB over 64 connections."""
    with tempfile.TemporaryDirectory() as directory:
        result = Path(directory) / "result.json"
        command = [torc, "bench", "run", "--target", "torc=" + os.environ["TORC_NODE_URL"], "--mix", "put=1"]
        command += ["--no-load", "--records", str(keys), "-c", "64", "--warm-up", "1s"]
        measure(*command, "--duration", f"{2 + keys // 50_000}s", "--json", result)
        return float(json.loads(result.read_text())["throughput"])


def size(directory: Path) -> int:
    return sum(file.stat().st_size for file in directory.rglob("*") if file.is_file())


def run(torc: str, keys: int, scratch: Path) -> bool:
    dest = scratch / "backups"
    usage = {}
    with cluster(torc) as data:
        fill(keys)
        usage["export"] = measure(torc, "export")
        usage["backup"] = measure(torc, "backup", "create", dest)
        tar = measure("sh", "-c", 'tar -C "$0" -c . | zstd -q >"$1" && sync "$1" && rm "$1"', data, scratch / "tar")
        full = size(dest)
        fill(keys // 100)
        usage["incremental"] = measure(torc, "backup", "create", dest)
    with cluster(torc):
        usage["restore"] = measure(torc, "restore", dest, "--yes", "--checkpoint-dir", scratch)
    with cluster(torc):
        puts = single_put_rate(torc, keys)
    growth = size(dest) / full - 1
    print(f"{keys:,} keys")
    for name, used in usage.items():
        print(f"  {name:12} {keys / used.seconds:10,.0f} keys/s {used.peak_mib:5.0f} MiB (bound {MEMORY_MAX_MIB})")
    print(f"  incremental / full size  {growth:.1%} (bound {INCREMENTAL_MAX:.0%})")
    print(f"  backup / tar|zstd rate   {tar.seconds / usage['backup'].seconds:.2f} (aim 0.33, or 100,000 keys/s)")
    print(f"  restore / PUT rate       {keys / usage['restore'].seconds / puts:.2f} (aim 2; {puts:,.0f} PUT/s)")
    return growth <= INCREMENTAL_MAX and all(used.peak_mib < MEMORY_MAX_MIB for used in usage.values())


def main() -> int:
    if len(sys.argv) < 2:
        raise SystemExit(__doc__)
    passed = True
    for keys in sys.argv[2:] or ["100000", "1000000"]:
        with tempfile.TemporaryDirectory() as scratch:
            passed &= run(os.path.abspath(sys.argv[1]), int(keys), Path(scratch))
    return 0 if passed else 1


if __name__ == "__main__":
    sys.exit(main())
