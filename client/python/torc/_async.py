"""The asyncio client."""

import asyncio
import functools
import os
from collections.abc import AsyncIterator, Callable, Coroutine, Sequence
from contextlib import asynccontextmanager
from typing import Any, Concatenate, ParamSpec, Self, Unpack, cast

import httpx

from ._lock import Lease, Lock
from ._nodes import LIMITS, Nodes, Steps, T
from ._operations import Operations
from ._types import Data, Entry, ScanOptions, Value

P = ParamSpec("P")


def method(
    operation: Callable[Concatenate[Operations, P], Steps[T]],
) -> Callable[Concatenate["AsyncBucket", P], Coroutine[Any, Any, T]]:
    async def call(self: "AsyncBucket", /, *args: P.args, **kwargs: P.kwargs) -> T:
        return await self._run(operation(self._operations, *args, **kwargs))

    functools.update_wrapper(call, operation)
    return call


class AsyncBucket:
    """The keys of one bucket; see `AsyncClient.bucket`."""

    def __init__(self, http: httpx.AsyncClient, operations: Operations) -> None:
        self._http = http
        self._operations = operations

    get = method(Operations.get)
    siblings = method(Operations.siblings)
    put = method(Operations.put)
    delete = method(Operations.delete)
    delete_prefix = method(Operations.delete_prefix)
    incr = method(Operations.incr)
    batch = method(Operations.batch)

    async def scan(
        self, prefix: Data = "", *, page_size: int = 1000, **options: Unpack[ScanOptions]
    ) -> AsyncIterator[Entry]:
        """Yields the keys with this prefix; in byte order if the bucket is ordered."""
        cursor: str | None = None
        while True:
            entries, cursor = await self._run(self._operations.page(prefix, page_size, cursor, options))
            for entry in entries:
                yield entry
            if cursor is None:
                return

    async def watch(self, key: Data) -> AsyncIterator[Value | None]:
        """Yields the current value, then the latest one after each change."""
        value = await self.get(key)
        while True:
            yield value
            value = await self._run(self._operations.next_value(key, value))

    @asynccontextmanager
    async def lock(self, key: Data, *, ttl: float = 10, wait: float = 60) -> AsyncIterator[Lease]:
        """Holds a lock in a linearizable bucket, renewing it in the background."""
        lock = Lock(self._operations, key, ttl)
        lease = await self._run(lock.acquire(wait))
        done = asyncio.get_running_loop().create_future()

        async def renew() -> None:
            while not (await asyncio.wait([done], timeout=lock.interval))[0]:
                await self._run(lock.renew(lease))

        renewer = asyncio.create_task(renew())
        try:
            yield lease
            lease.check()
        finally:
            done.set_result(None)
            await renewer
            await self._run(lock.release(lease))

    async def _run(self, steps: Steps[T]) -> T:
        try:
            step = next(steps)
            while True:
                if not isinstance(step, httpx.Request):
                    await asyncio.sleep(step)
                    step = next(steps)
                    continue
                try:
                    response = await self._http.send(step)
                except httpx.RequestError as error:
                    step = steps.throw(error)
                else:
                    step = steps.send(response)
        except StopIteration as finished:
            return cast(T, finished.value)


class AsyncClient:
    """Connections to a cluster's data listeners. Tasks may share it."""

    def __init__(
        self,
        nodes: str | Sequence[str] = "127.0.0.1:8081",
        *,
        token: str | None = None,
        ca: str | os.PathLike[str] | None = None,
        timeout: float = 5,
    ) -> None:
        self._nodes = Nodes(nodes, token, ca, timeout)
        self._http = httpx.AsyncClient(verify=self._nodes.tls, limits=LIMITS, trust_env=False)

    def bucket(self, name: str = "default") -> AsyncBucket:
        return AsyncBucket(self._http, Operations(self._nodes, name))

    async def aclose(self) -> None:
        await self._http.aclose()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()
