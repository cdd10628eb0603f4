"""The operations on a bucket."""

import json
from base64 import b64decode, b64encode
from collections.abc import Iterable
from typing import Any, Unpack
from urllib.parse import quote

import httpx

from ._errors import Conflict, OutcomeUnknown, Unavailable, from_problem
from ._nodes import ABSENT, Nodes, Steps, duration
from ._types import Data, Delete, Entry, Get, Put, Quorum, Result, ScanOptions, Siblings, Value, WriteOptions, Written

WATCH_SECONDS = 30


def escape(text: Data) -> str:
    # httpx would resolve the keys "." and ".." as path segments.
    return quote(text, safe="").replace(".", "%2E")


def as_bytes(data: Data) -> bytes:
    return data.encode() if isinstance(data, str) else bytes(memoryview(data))


def default_type(value: Data) -> str:
    return "text/plain; charset=utf-8" if isinstance(value, str) else "application/octet-stream"


def decode(entry: dict[str, Any], field: str) -> bytes:
    return b64decode(entry[field]) if entry.get("encoding") == "base64" else as_bytes(entry[field])


def number(response: httpx.Response, header: str) -> int | None:
    return int(response.headers[header]) if header in response.headers else None


def json_values(document: dict[str, Any], etag: str) -> list[Value]:
    revision, context = document.get("revision"), document.get("context")
    return [
        Value(decode(entry, "value"), entry["content_type"], etag, entry.get("expires_ms"), revision, context)
        for entry in document.get("siblings", [document])
        if "value" in entry
    ]


def values(response: httpx.Response) -> list[Value]:
    if response.status_code == 404:
        return []
    etag, context = response.headers["etag"], response.headers.get("x-torc-context")
    if response.status_code == 300:
        return json_values(response.json(), etag)
    expires, revision = number(response, "x-torc-expires"), number(response, "x-torc-revision")
    return [Value(response.content, response.headers["content-type"], etag, expires, revision, context)]


def single_value(response: httpx.Response) -> Value | None:
    found = values(response)
    if len(found) > 1:
        raise Conflict(f"the key has {len(found)} values; read them with siblings()")
    return found[0] if found else None


def batch_line(operation: Get | Put | Delete) -> str:
    line: dict[str, str | None] = {
        "op": "get",
        "encoding": "base64",
        "key": b64encode(as_bytes(operation.key)).decode(),
    }
    if isinstance(operation, Put):
        line["value"] = b64encode(as_bytes(operation.value)).decode()
        line["content_type"] = operation.content_type or default_type(operation.value)
        line.update(op="put", ttl=duration(operation.ttl), context=operation.context)
    elif isinstance(operation, Delete):
        line.update(op="delete", context=operation.context)
    return json.dumps({name: value for name, value in line.items() if value is not None})


def batch_result(line: dict[str, Any] | None, writes: bool) -> Result:
    if line is None:
        return Result(503, [], (OutcomeUnknown if writes else Unavailable)("the batch response ended early"))
    if line["status"] < 400:
        return Result(line["status"], json_values(line, f'"{line.get("etag")}"'), None)
    error = from_problem(line["error"], writes)
    return Result(line["status"], [], None if error.kind == ABSENT else error)


class Operations:
    def __init__(self, nodes: Nodes, bucket: str) -> None:
        self.nodes = nodes
        self.bucket = bucket
        self.path = f"/kv/{escape(bucket)}"

    def read(
        self, key: Data, r: Quorum | None = None, etag: str | None = None, wait: float = 0
    ) -> Steps[httpx.Response]:
        query = {"r": r, "wait": duration(wait or None)}
        headers = {"Accept": "application/json", "If-None-Match": etag}
        return self.nodes.send("GET", f"{self.path}/{escape(key)}", query=query, headers=headers, wait=wait)

    def get(self, key: Data, *, r: Quorum | None = None) -> Steps[Value | None]:
        """Returns the key's value, or None if it has none."""
        return single_value((yield from self.read(key, r)))

    def siblings(self, key: Data, *, r: Quorum | None = None) -> Steps[Siblings]:
        """Returns all concurrent values of the key."""
        response = yield from self.read(key, r)
        return Siblings(values(response), response.headers.get("x-torc-context"))

    def put(
        self,
        key: Data,
        value: Data,
        *,
        ttl: float | None = None,
        content_type: str | None = None,
        **options: Unpack[WriteOptions],
    ) -> Steps[Written]:
        """Stores a value, which expires after `ttl` seconds."""
        return self.write(key, options, as_bytes(value), ttl, content_type or default_type(value))

    def delete(self, key: Data, **options: Unpack[WriteOptions]) -> Steps[Written]:
        """Deletes the key, whether or not it exists."""
        return self.write(key, options, None, None, None)

    def write(
        self, key: Data, options: WriteOptions, body: bytes | None, ttl: float | None, content_type: str | None
    ) -> Steps[Written]:
        if unknown := options.keys() - WriteOptions.__optional_keys__:
            raise TypeError(f"unknown options: {', '.join(sorted(unknown))}")
        if not options.get("if_match", "*"):
            raise ValueError("if_match needs an ETag; use if_absent for a new key")
        headers = {
            "Content-Type": content_type,
            "X-Torc-Context": options.get("context"),
            "If-Match": options.get("if_match"),
            "If-None-Match": "*" if options.get("if_absent") else None,
            "Idempotency-Key": options.get("idempotency_key"),
        }
        # Buckets that ignore idempotency keys refuse conditions, so only both together make a retry safe.
        idempotent = bool(headers["Idempotency-Key"] and (headers["If-Match"] or headers["If-None-Match"]))
        response = yield from self.nodes.send(
            "DELETE" if body is None else "PUT",
            f"{self.path}/{escape(key)}",
            query={"w": options.get("w"), "ttl": duration(ttl)},
            headers=headers,
            body=body,
            writes=True,
            idempotent=idempotent,
        )
        return Written(
            response.headers.get("etag", ""),
            number(response, "x-torc-revision"),
            response.headers.get("x-torc-context"),
            "x-torc-superseded" in response.headers,
        )

    def incr(
        self, key: Data, by: int = 1, *, ttl: float | None = None, idempotency_key: str | None = None
    ) -> Steps[int]:
        """Adds to a counter in a linearizable bucket, and returns the new number."""
        response = yield from self.nodes.send(
            "POST",
            f"{self.path}/{escape(key)}",
            query={"incr": by, "ttl": duration(ttl)},
            headers={"Idempotency-Key": idempotency_key},
            writes=True,
            idempotent=bool(idempotency_key),
        )
        return int(response.text)

    def batch(self, operations: Iterable[Get | Put | Delete]) -> Steps[list[Result]]:
        """Runs up to 1,000 operations in one request. Each succeeds or fails on its own."""
        operations = list(operations)
        if not operations:
            return []
        writes = [not isinstance(operation, Get) for operation in operations]
        response = yield from self.nodes.send(
            "POST",
            f"{self.path}/_batch",
            headers={"Content-Type": "application/x-ndjson"},
            body="\n".join(map(batch_line, operations)).encode(),
            writes=any(writes),
        )
        lines = (line for line in map(json.loads, response.content.splitlines()) if "status" in line)
        return [batch_result(next(lines, None), is_write) for is_write in writes]

    def page(
        self, prefix: Data, limit: int, cursor: str | None, options: ScanOptions
    ) -> Steps[tuple[list[Entry], str | None]]:
        if unknown := options.keys() - ScanOptions.__optional_keys__:
            raise TypeError(f"unknown options: {', '.join(sorted(unknown))}")
        path = f"{self.path}?prefix={escape(prefix)}"
        for name, value in options.items():
            path += f"&{name}={escape(value if isinstance(value, bytes) else str(value))}"
        page = (yield from self.nodes.send("GET", path, query={"limit": limit, "cursor": cursor})).json()
        entries = [
            Entry(decode(e, "key"), e["size"], e.get("expires_ms"), json_values(e, f'"{e["etag"]}"'))
            for e in page["keys"]
        ]
        for folder in page.get("prefixes", []):
            key = decode({"key": folder, "encoding": page.get("prefixes_encoding")}, "key")
            entries.append(Entry(key, 0, None, is_folder=True))
        if "prefixes" in page:
            entries.sort(key=lambda entry: entry.key, reverse=options.get("reverse", False))
        return entries, page["cursor"]

    def delete_prefix(self, prefix: Data, *, w: Quorum | None = None) -> Steps[int]:
        """Deletes the keys with this prefix in an ordered bucket, in steps, and returns their number."""
        deleted, cursor = 0, None
        while True:
            path = f"{self.path}?prefix={escape(prefix)}"
            step = (yield from self.nodes.send("DELETE", path, query={"w": w, "cursor": cursor}, writes=True)).json()
            deleted, cursor = deleted + int(step["deleted"]), step["cursor"]
            if cursor is None:
                return deleted

    def next_value(self, key: Data, known: Value | None) -> Steps[Value | None]:
        while True:
            response = yield from self.read(key, etag=known.etag if known else '"none"', wait=WATCH_SECONDS)
            if response.status_code != 304 and (value := single_value(response)) != known:
                return value
            yield 0.1
