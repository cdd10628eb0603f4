#!/usr/bin/env python3
"""Measures the time and peak memory of each tool for one large collection, and what one more item adds to a backup.

The run fails if a tool exceeds 256 MiB, or if a copy differs. All traffic stays on loopback.
"""

import argparse
import base64
import filecmp
import json
import random
import socket
import statistics
import tempfile
import time
from pathlib import Path

from busy import BusyTorc
from clusters import BUCKET, HOST, BenchError, Server, run

MEMORY_MIB_MAX = 256
ROUNDS = 10
# The command that adds an item, and whether a number precedes the item's text.
TYPES = {"list": ("RPUSH", False), "hash": ("HSET", True), "set": ("SADD", False), "zset": ("ZADD", True)}


def item(kind: str, number: int, size: int) -> list[str]:
    text = base64.b64encode(random.randbytes(size)).decode()[:size]
    if kind == "hash":
        return [str(number), text]
    return [text, str(number)] if kind == "zset" else [text]


def write_export(path: Path, kind: str, count: int, size: int) -> None:
    with path.open("w") as out:
        out.write('{"key":"large","value":' + json.dumps(f'{{"type":"{kind}","items":[')[:-1])
        for number in range(count):
            out.write(("," if number else "") + json.dumps(json.dumps(item(kind, number, size)))[1:-1])
        out.write(']}","content_type":"application/vnd.torc.collection+json","expires_ms":0}\n')


def add_item(port: int, kind: str, number: int, size: int) -> None:
    command, has_number = TYPES[kind]
    with socket.create_connection((HOST, port), 60) as connection:
        connection.sendall(f"{command} large {number if has_number else ''} {item('list', 0, size)[0]}\r\n".encode())
        if not (reply := connection.recv(1000)).startswith(b":"):
            raise BenchError(f"{command} failed: {reply!r}")


def measure(cluster: BusyTorc, home: Path, kind: str, count: int, size: int) -> None:
    node = cluster.nodes[0]
    addresses = {"TORC_NODE_URL": f"{HOST}:{node.port}", "TORC_ADMIN_URL": f"{HOST}:{node.admin_port}"}

    def torc(words: str, row: str = "") -> None:
        began = time.monotonic()
        mebibytes = run([cluster.server.binary, *words.split()], home, 1800, **addresses).ru_maxrss >> 10
        if row:
            print(f"| {row} | {time.monotonic() - began:.1f} | {mebibytes} |", flush=True)
        if mebibytes > MEMORY_MIB_MAX:
            raise BenchError(f"`torc {words}` took {mebibytes} MiB")

    def stored_bytes() -> int:
        return sum(path.stat().st_size for path in (home / "dest").rglob("*") if path.is_file())

    backup = f"backup create {home}/dest -b {BUCKET} --no-verify"
    mirror = f"mirror -b {BUCKET} --to-bucket mirrored --cursor-file {home}/cursor"
    write_export(home / "source.jsonl", kind, count, size)
    torc("bucket create mirrored --conflict linearizable")
    print("| Tool | Seconds | Memory, MiB |\n|---|---|---|")
    torc(f"import {home}/source.jsonl -b {BUCKET}", "import")
    torc(backup, "backup")
    torc(mirror, "mirror")
    added = []
    for turn in range(ROUNDS):
        add_item(node.resp_port, kind, count + turn, size)
        before = stored_bytes()
        torc(backup, "" if turn else "backup of one more item")
        added.append((stored_bytes() - before) / 1024)
    torc(mirror, f"mirror of {ROUNDS} more items")
    torc(f"restore {home}/dest --into restored --yes", "restore")
    torc(f"export -b {BUCKET} --file {home}/source.jsonl", "export")
    for bucket in ["restored", "mirrored"]:
        torc(f"export -b {bucket} --file {home}/copy.jsonl")
        if not filecmp.cmp(home / "source.jsonl", home / "copy.jsonl", shallow=False):
            raise BenchError(f"the {bucket} collection differs")
    print(f"One item adds {statistics.median(added):.0f} KiB to the backup, and at most {max(added):.0f} KiB.")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("torc", help="torc binary of the node and the tools")
    parser.add_argument("--type", choices=list(TYPES), default="list")
    parser.add_argument("--items", type=int, default=1 << 20, help="number of items (default: 1,048,576)")
    parser.add_argument("--bytes", type=int, default=1024, help="size of each (default: 1,024)")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        settings = {"conflict": "linearizable", "changes": "64MiB"}
        cluster = BusyTorc(Server(arguments.torc, {"memory": "1GiB"}), Path(directory), 1, settings)
        try:
            cluster.create()
            measure(cluster, Path(directory), arguments.type, arguments.items, arguments.bytes)
        except BenchError as error:
            raise SystemExit(str(error)) from None
        finally:
            cluster.kill()


if __name__ == "__main__":
    main()
