#!/usr/bin/env python3
"""Measures busy keys, wide commands and pipelines on three nodes, each row beside its baseline.

Every client sends its next request when the last one has completed. A row and its baseline run in alternating turns,
and a figure is the median of the turns. The run fails if any request does. All traffic stays on loopback.
"""

import argparse
import json
import random
import re
import selectors
import socket
import statistics
import tempfile
import time
from collections.abc import Callable, Generator, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from clusters import BUCKET, HOST, BenchError, Server, Torc

# A client yields a request, and the number of reply lines for the Redis protocol or 0 for HTTP. It gets the response.
# It yields a number instead when it has completed that many operations.
Client = Generator[tuple[bytes, int] | int, bytes, None]
VALUE = "v" * 100
PIPELINE = 100
# The reply to a blocking command that got no element.
TIMED_OUT = b"*-1\r\n"


@dataclass(frozen=True)
class Crowd:
    client: Callable[[], Client]
    size: int
    is_resp: bool = False


@dataclass(frozen=True)
class Row:
    """Only the first crowd of a load is measured."""

    load: list[Crowd]
    baseline_name: str
    baseline: list[Crowd]


@dataclass
class Connection:
    stream: socket.socket
    client: Client
    is_measured: bool
    lines: int = 0
    received: bytes = b""
    completed: int = 0
    began: float = 0
    longest: float = 0

    def send_next(self, response: bytes | None) -> None:
        step = next(self.client) if response is None else self.client.send(response)
        while isinstance(step, int):
            now = time.monotonic()
            self.completed += step
            self.longest, self.began = max(self.longest, now - self.began), now
            step = next(self.client)
        request, self.lines = step
        self.received = b""
        self.stream.sendall(request)

    def receive(self) -> bool:
        """Reads once, and returns whether the response is complete."""
        if not (data := self.stream.recv(1 << 20)):
            raise BenchError("a node closed a connection")
        self.received = text = self.received + data
        if self.lines:
            if error := re.search(rb"(?:^|\n)-.*", text):
                raise BenchError(f"a command failed: {error[0].decode().strip()}")
            return text.count(b"\n") == self.lines or text == TIMED_OUT
        headers, end, body = text.partition(b"\r\n\r\n")
        if b"chunked" in headers:
            is_complete = text.endswith(b"\r\n0\r\n\r\n")
        else:
            is_complete = bool(end) and len(body) == int(([*re.findall(rb"content-length: (\d+)", headers), b"0"])[0])
        if is_complete and (text[9:12] not in (b"200", b"204", b"412") or b'"error"' in body):
            raise BenchError(f"a request failed: {body[:300].decode()}")
        return is_complete


def post(path: str, body: str = "", bucket: str = BUCKET, kind: str = "json") -> tuple[bytes, int]:
    headers = f"Host: torc\r\nContent-Type: application/{kind}\r\nContent-Length: {len(body)}"
    return f"POST /kv/{bucket}/{path} HTTP/1.1\r\n{headers}\r\n\r\n{body}".encode(), 0


def transaction(*ops: Mapping[str, object]) -> tuple[bytes, int]:
    return post("_txn", json.dumps({"ops": ops}))


def keyed(request: tuple[bytes, int]) -> tuple[bytes, int]:
    header = f"\r\nIdempotency-Key: {random.getrandbits(64)}\r\n"
    return request[0].replace(b"\r\n", header.encode(), 1), 0


def commands(lines: int, *all_words: list[str]) -> tuple[bytes, int]:
    encoded = (f"*{len(words)}\r\n" + "".join(f"${len(word)}\r\n{word}\r\n" for word in words) for words in all_words)
    return "".join(encoded).encode(), lines


def repeating(make: Callable[[], tuple[bytes, int]], operations: int = 1, variants: int = 64) -> Callable[[], Client]:
    def client() -> Client:
        requests = [make() for _ in range(variants)]
        while True:
            yield random.choice(requests)
            yield operations

    return client


def key(count: int) -> str:
    return f"k{random.randrange(count)}"


def two_keys() -> list[str]:
    return [f"k{number}" for number in random.sample(range(10), 2)]


def two_increments() -> tuple[bytes, int]:
    return transaction(*({"op": "incr", "key": name} for name in two_keys()))


def keyed_increments() -> Client:
    while True:
        yield keyed(two_increments())
        yield 1


def transfers(is_keyed: bool = False) -> Client:
    while True:
        keys, response = two_keys(), b""
        while response[9:12] != b"200":
            read = yield transaction(*({"op": "get", "key": name} for name in keys))
            results = json.loads(read.partition(b"\r\n\r\n")[2])["results"]
            writes = (
                {"op": "put", "key": it["key"], "value": str(int(it["value"]) + by), "if_match": it["etag"]}
                for it, by in zip(results, (-1, 1), strict=True)
            )
            request = transaction(*writes)
            response = yield keyed(request) if is_keyed else request
        yield 1


def checking(is_shared: bool) -> Callable[[], Client]:
    def client() -> Client:
        own = random.random()
        check: dict[str, object] = {"op": "check", "key": "flag" if is_shared else f"flag{own}", "if_none_match": "*"}
        return repeating(lambda: transaction(check, {"op": "incr", "key": f"own{own}"}), variants=1)()

    return client


def sets(database: int) -> tuple[bytes, int]:
    writes = (["SET", f"p{key(2000)}", VALUE] for _ in range(PIPELINE))
    return commands(PIPELINE + 1, ["SELECT", str(database)], *writes)


def batch() -> tuple[bytes, int]:
    lines = (json.dumps({"op": "put", "key": f"p{key(2000)}", "value": VALUE}) for _ in range(PIPELINE))
    return post("_batch", "\n".join(lines), "default", "x-ndjson")


def increments(keys: int, clients: int) -> Crowd:
    return Crowd(repeating(lambda: post(f"{key(keys)}?incr=1"), variants=min(4 * keys, 500)), clients)


def wide(keys: int) -> tuple[bytes, int]:
    return transaction(*({"op": "incr", "key": f"k{number}"} for number in range(keys)))


def member(command: str, name: str, members: int) -> list[str]:
    """Returns a write that keeps the size of a hash or a sorted set."""
    field = key(members)
    return [command, name, field, VALUE] if command == "HSET" else [command, name, str(random.random()), field]


def fill(cluster: Torc, command: str) -> None:
    """Creates a collection of a million members, in few commands because each reads nearly all pages."""
    for first in range(0, MILLION, FILL_MEMBERS):
        names = [f"k{number}" for number in range(first, first + FILL_MEMBERS)]
        words = names if command == "LPUSH" else [word for name in names for word in (name[1:], name)]
        words = words[::-1] if command == "HSET" else words
        request = partial(commands, 1, [command, f"{command}{MILLION}", *words])
        run(cluster, [Crowd(repeating(request, variants=1), 1, is_resp=True)], 0.001)


def writers(command: str, members: int, clients: int) -> list[Crowd]:
    def client() -> Client:
        name = f"{command}{members}"
        while True:
            if command == "LPUSH":
                yield commands(1, ["LPUSH", name, VALUE])
                yield commands(1, ["LTRIM", name, "0", str(members - 1)])
            else:
                yield commands(1, member(command, name, members))
            yield 1

    return [Crowd(client, clients, is_resp=True)]


def queue() -> Client:
    while True:
        yield commands(1, ["LPUSH", "queue", VALUE])
        yield commands(2, ["RPOP", "queue"])
        yield 2


MILLION = 1_000_000
FILL_MEMBERS = 50_000
WRITES = ("HSET", "ZADD", "LPUSH")
SCRIPT = "local n = redis.call('incr', KEYS[1]) if n == 1 then redis.call('expire', KEYS[1], 60) end return n"
LIMITER_SCRIPT = repeating(lambda: commands(1, ["EVAL", SCRIPT, "1", "window"]), variants=1)
INCR = Crowd(repeating(lambda: commands(1, ["INCR", "hits"]), variants=1), 50, is_resp=True)
LIMITER = repeating(lambda: commands(6, ["MULTI"], ["INCR", "hits"], ["EXPIRE", "hits", "60"], ["EXEC"]), variants=1)
SNAPSHOTS = Crowd(repeating(lambda: transaction(*({"op": "get", "key": f"k{n}"} for n in range(200))), variants=1), 32)
TWO_INCREMENTS = Crowd(repeating(two_increments), 64)
WIDE = Crowd(repeating(lambda: wide(1000), variants=1), 1)
PUSHER = Crowd(repeating(lambda: commands(1, ["LPUSH", "jobs", VALUE]), variants=1), 1, is_resp=True)
POP = repeating(lambda: commands(5, ["BLPOP", "jobs", "1"]), variants=1)
ROWS = {
    "transfers-10": Row([Crowd(transfers, 64)], "single writes", [increments(10, 64)]),
    "keyed-transfers-10": Row([Crowd(partial(transfers, True), 64)], "without keys", [Crowd(transfers, 64)]),
    "two-incr-10": Row([TWO_INCREMENTS], "single writes", [increments(10, 64)]),
    "keyed-two-incr-10": Row([Crowd(keyed_increments, 64)], "without keys", [TWO_INCREMENTS]),
    "multi-incr-expire": Row([Crowd(LIMITER, 50, is_resp=True)], "INCR", [INCR]),
    "multi-beside-incr": Row([Crowd(LIMITER, 50, is_resp=True), INCR], "alone", [Crowd(LIMITER, 50, is_resp=True)]),
    "writes-beside-snapshots": Row([increments(200, 4), SNAPSHOTS], "alone", [increments(200, 4)]),
    "snapshots-beside-writes": Row([SNAPSHOTS, increments(200, 4)], "alone", [SNAPSHOTS]),
    "shared-check": Row([Crowd(checking(True), 32)], "distinct keys", [Crowd(checking(False), 32)]),
    "pipeline-lww": Row(
        [Crowd(repeating(lambda: sets(1), PIPELINE), 1, is_resp=True)], "_batch", [Crowd(repeating(batch, PIPELINE), 1)]
    ),
    "pipeline-linearizable": Row(
        [Crowd(repeating(lambda: sets(0), PIPELINE), 1, is_resp=True)],
        "50 connections",
        [Crowd(repeating(lambda: commands(1, ["SET", f"p{key(2000)}", VALUE])), 50, is_resp=True)],
    ),
    "1000-keys-beside-writes": Row([WIDE, increments(1000, 8)], "alone", [WIDE]),
    "limiter-script": Row([Crowd(LIMITER_SCRIPT, 50, is_resp=True)], "INCR", [INCR]),
    "blocked-pops": Row([PUSHER, Crowd(POP, 300, is_resp=True)], "3 workers", [PUSHER, Crowd(POP, 3, is_resp=True)]),
    "queue": Row([Crowd(queue, 50, is_resp=True)], "INCR", [INCR]),
    **{
        f"{command.lower()}-million-{clients}": Row(
            writers(command, MILLION, clients), "ten members", writers(command, 10, clients)
        )
        for command in WRITES
        for clients in (1, 50)
    },
}


def run(cluster: Torc, crowds: list[Crowd], seconds: float) -> tuple[float, float]:
    """Returns the first crowd's operations per second, and the longest time of any operation."""
    connections = []
    with selectors.DefaultSelector() as selector:
        for crowd in crowds:
            for number in range(crowd.size):
                node = cluster.nodes[number % len(cluster.nodes)]
                stream = socket.create_connection((HOST, node.resp_port if crowd.is_resp else node.port), timeout=60)
                stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                connections.append(Connection(stream, crowd.client(), crowd is crowds[0]))
                selector.register(stream, selectors.EVENT_READ, connections[-1])
        for connection in connections:
            connection.send_next(None)
        began = time.monotonic()
        for connection in connections:
            connection.began = began
        while selector.get_map():
            if not (events := selector.select(60)):
                raise BenchError("no response for 60 s")
            for ready, _ in events:
                if (connection := ready.data).receive():
                    if (now := time.monotonic()) < began + seconds:
                        connection.send_next(connection.received)
                    else:
                        connection.longest = max(connection.longest, now - connection.began)
                        selector.unregister(connection.stream)
                        connection.stream.close()
    completed = sum(it.completed for it in connections if it.is_measured)
    return completed / seconds, max(it.longest for it in connections)


def measure(cluster: Torc, names: list[str], seconds: float, turns: int) -> None:
    print("| Row | Per second | Longest, ms | Baseline | Per second | Ratio |\n" + "|---" * 6 + "|")
    for name in names:
        row = ROWS[name]
        results = [(run(cluster, row.load, seconds), run(cluster, row.baseline, seconds)) for _ in range(turns)]
        rate, baseline = (statistics.median(turn[side][0] for turn in results) for side in (0, 1))
        ratio = statistics.median(load[0] / max(other[0], 1e-9) for load, other in results)
        longest = 1000 * max(load[1] for load, _ in results)
        figures = f"{rate:.0f} | {longest:.0f} | {row.baseline_name} | {baseline:.0f} | {ratio:.2f}"
        print(f"| {name} | {figures} |", flush=True)


class BusyTorc(Torc):
    serves_resp = True
    resp_buckets = f"{BUCKET},default"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("torc", help="torc binary that the nodes run")
    parser.add_argument("--rows", nargs="+", choices=list(ROWS), default=list(ROWS))
    parser.add_argument("--seconds", type=float, default=2, help="duration of each measurement (default: 2)")
    parser.add_argument("--turns", type=int, default=3, help="measurements of each row (default: 3)")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        server = Server(arguments.torc, {"memory": "512MiB"})
        cluster = BusyTorc(server, Path(directory), 3, {"conflict": "linearizable"})
        try:
            cluster.create()
            for first in range(0, 1000, 250):
                ops = [{"op": "incr", "key": f"k{number}"} for number in range(first, first + 250)]
                run(cluster, [Crowd(repeating(partial(transaction, *ops), variants=1), 1)], 0.001)
            for command in WRITES:
                if any(row.startswith(f"{command.lower()}-") for row in arguments.rows):
                    fill(cluster, command)
            measure(cluster, arguments.rows, arguments.seconds, arguments.turns)
        except BenchError as error:
            raise SystemExit(str(error)) from None
        finally:
            cluster.kill()


if __name__ == "__main__":
    main()
