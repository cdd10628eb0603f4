"""Clients of the admin listener."""

import json
import os
from collections.abc import Sequence
from typing import Any, Self

from ._async import AsyncClient
from ._nodes import Nodes, Steps, duration
from ._operations import escape
from ._sync import Client
from ._types import Snapshot

ADDRESS = "127.0.0.1:9081"
# Seconds. A change waits for a majority, and then for the writes in flight.
TIMEOUT = 25


def is_read_only(nodes: Nodes, bucket: str) -> Steps[bool]:
    response = yield from nodes.send("GET", f"/buckets/{escape(bucket)}")
    return bool(response.json().get("read_only"))


def update(nodes: Nodes, bucket: str, **settings: bool | str | None) -> Steps[None]:
    # The PUT would create a bucket that does not exist.
    yield from is_read_only(nodes, bucket)
    body, headers = json.dumps(settings).encode(), {"Content-Type": "application/json"}
    yield from nodes.send("PUT", f"/buckets/{escape(bucket)}", headers=headers, body=body, writes=True)


def parse_snapshot(document: dict[str, Any]) -> Snapshot:
    taken, expires = document["taken_ms"] / 1000, document["expires_ms"] / 1000
    return Snapshot(document["id"], document["buckets"], taken, expires, document.get("incomplete", []))


def create_snapshot(nodes: Nodes, buckets: Sequence[str], ttl: float) -> Steps[Snapshot]:
    body = json.dumps({"buckets": buckets, "ttl": duration(ttl)}).encode()
    # A repeated request only leaves a second snapshot, which expires.
    response = yield from nodes.send("POST", "/snapshots", headers={"Content-Type": "application/json"}, body=body)
    return parse_snapshot(response.json())


def list_snapshots(nodes: Nodes) -> Steps[list[Snapshot]]:
    response = yield from nodes.send("GET", "/snapshots")
    return [parse_snapshot(document) for document in response.json()["snapshots"]]


def delete_snapshot(nodes: Nodes, snapshot: Snapshot | str) -> Steps[None]:
    name = snapshot.id if isinstance(snapshot, Snapshot) else snapshot
    yield from nodes.send("DELETE", f"/snapshots/{escape(name)}")


class Admin:
    """Connections to a cluster's admin listeners. Threads may share it."""

    def __init__(
        self,
        nodes: str | Sequence[str] = ADDRESS,
        *,
        token: str | None = None,
        ca: str | os.PathLike[str] | None = None,
        timeout: float = TIMEOUT,
    ) -> None:
        self._client = Client(nodes, token=token, ca=ca, timeout=timeout)

    def is_read_only(self, bucket: str) -> bool:
        """Returns the bucket's setting, whether or not a change of it is complete."""
        return self._client.bucket(bucket)._run(is_read_only(self._client._nodes, bucket))

    def set_read_only(self, bucket: str, read_only: bool = True) -> None:
        """Changes the setting, and returns once no write is in flight. Repeat it after `OutcomeUnknown`."""
        self._client.bucket(bucket)._run(update(self._client._nodes, bucket, read_only=read_only))

    def set_changes(self, bucket: str, size: str | None) -> None:
        """Sets the size of the bucket's change log on each node, such as "256MiB". None deletes the log."""
        self._client.bucket(bucket)._run(update(self._client._nodes, bucket, changes=size))

    def set_quota(self, bucket: str, size: str | None) -> None:
        """Sets the bucket's storage quota, such as "10GiB". None removes it."""
        self._client.bucket(bucket)._run(update(self._client._nodes, bucket, quota=size))

    def create_snapshot(self, *buckets: str, ttl: float = 600) -> Snapshot:
        """Takes a snapshot of these buckets, or of all. It expires after `ttl` seconds."""
        return self._client.bucket("default")._run(create_snapshot(self._client._nodes, buckets, ttl))

    def snapshots(self) -> list[Snapshot]:
        """Returns the snapshots, oldest first."""
        return self._client.bucket("default")._run(list_snapshots(self._client._nodes))

    def delete_snapshot(self, snapshot: Snapshot | str) -> None:
        """Ends a snapshot. The error's status is 410 if it has ended already."""
        self._client.bucket("default")._run(delete_snapshot(self._client._nodes, snapshot))

    def close(self) -> None:
        self._client.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class AsyncAdmin:
    """Like `Admin`, for asyncio. Tasks may share it."""

    def __init__(
        self,
        nodes: str | Sequence[str] = ADDRESS,
        *,
        token: str | None = None,
        ca: str | os.PathLike[str] | None = None,
        timeout: float = TIMEOUT,
    ) -> None:
        self._client = AsyncClient(nodes, token=token, ca=ca, timeout=timeout)

    async def is_read_only(self, bucket: str) -> bool:
        """See `Admin.is_read_only`."""
        return await self._client.bucket(bucket)._run(is_read_only(self._client._nodes, bucket))

    async def set_read_only(self, bucket: str, read_only: bool = True) -> None:
        """See `Admin.set_read_only`."""
        await self._client.bucket(bucket)._run(update(self._client._nodes, bucket, read_only=read_only))

    async def set_changes(self, bucket: str, size: str | None) -> None:
        """See `Admin.set_changes`."""
        await self._client.bucket(bucket)._run(update(self._client._nodes, bucket, changes=size))

    async def set_quota(self, bucket: str, size: str | None) -> None:
        """See `Admin.set_quota`."""
        await self._client.bucket(bucket)._run(update(self._client._nodes, bucket, quota=size))

    async def create_snapshot(self, *buckets: str, ttl: float = 600) -> Snapshot:
        """See `Admin.create_snapshot`."""
        return await self._client.bucket("default")._run(create_snapshot(self._client._nodes, buckets, ttl))

    async def snapshots(self) -> list[Snapshot]:
        """See `Admin.snapshots`."""
        return await self._client.bucket("default")._run(list_snapshots(self._client._nodes))

    async def delete_snapshot(self, snapshot: Snapshot | str) -> None:
        """See `Admin.delete_snapshot`."""
        await self._client.bucket("default")._run(delete_snapshot(self._client._nodes, snapshot))

    async def aclose(self) -> None:
        await self._client.aclose()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()
