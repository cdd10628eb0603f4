"""Clients of the admin listener."""

import json
import os
from collections.abc import Sequence
from typing import Self

from ._async import AsyncClient
from ._nodes import Nodes, Steps
from ._operations import escape
from ._sync import Client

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

    async def aclose(self) -> None:
        await self._client.aclose()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()
