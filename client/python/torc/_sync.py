"""The blocking client."""

import functools
import os
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Concatenate, ParamSpec, Self, Unpack, cast

import httpx

from ._lock import Lease, Lock
from ._nodes import LIMITS, Nodes, Steps, T
from ._operations import Operations
from ._types import Data, Entry, ScanOptions, Value

P = ParamSpec("P")


def method(operation: Callable[Concatenate[Operations, P], Steps[T]]) -> Callable[Concatenate["Bucket", P], T]:
    def call(self: "Bucket", /, *args: P.args, **kwargs: P.kwargs) -> T:
        return self._run(operation(self._operations, *args, **kwargs))

    functools.update_wrapper(call, operation)
    return call


class Bucket:
    """The keys of one bucket; see `Client.bucket`."""

    def __init__(self, http: httpx.Client, operations: Operations) -> None:
        self._http = http
        self._operations = operations

    get = method(Operations.get)
    siblings = method(Operations.siblings)
    put = method(Operations.put)
    delete = method(Operations.delete)
    delete_prefix = method(Operations.delete_prefix)
    incr = method(Operations.incr)
    batch = method(Operations.batch)

    def scan(
        self, prefix: Data = "", *, page_size: int = 1000, **options: Unpack[ScanOptions]
    ) -> Iterator[Entry]:
        """Yields the keys with this prefix; in byte order if the bucket is ordered."""
        cursor: str | None = None
        while True:
            entries, cursor = self._run(self._operations.page(prefix, page_size, cursor, options))
            yield from entries
            if cursor is None:
                return

    def watch(self, key: Data) -> Iterator[Value | None]:
        """Yields the current value, then the latest one after each change."""
        value = self.get(key)
        while True:
            yield value
            value = self._run(self._operations.next_value(key, value))

    @contextmanager
    def lock(self, key: Data, *, ttl: float = 10, wait: float = 60) -> Iterator[Lease]:
        """Holds a lock in a linearizable bucket, renewing it in the background."""
        lock = Lock(self._operations, key, ttl)
        lease = self._run(lock.acquire(wait))
        done = threading.Event()

        def renew() -> None:
            while not done.wait(lock.interval):
                self._run(lock.renew(lease))

        renewer = threading.Thread(target=renew, daemon=True)
        renewer.start()
        try:
            yield lease
            lease.check()
        finally:
            done.set()
            renewer.join()
            self._run(lock.release(lease))

    def _run(self, steps: Steps[T]) -> T:
        try:
            step = next(steps)
            while True:
                if not isinstance(step, httpx.Request):
                    time.sleep(step)
                    step = next(steps)
                    continue
                try:
                    response = self._http.send(step)
                except httpx.RequestError as error:
                    step = steps.throw(error)
                else:
                    step = steps.send(response)
        except StopIteration as finished:
            return cast(T, finished.value)


class Client:
    """Connections to a cluster's data listeners. Threads may share it."""

    def __init__(
        self,
        nodes: str | Sequence[str] = "127.0.0.1:8081",
        *,
        token: str | None = None,
        ca: str | os.PathLike[str] | None = None,
        timeout: float = 5,
    ) -> None:
        self._nodes = Nodes(nodes, token, ca, timeout)
        self._http = httpx.Client(verify=self._nodes.tls, limits=LIMITS, trust_env=False)

    def bucket(self, name: str = "default") -> Bucket:
        return Bucket(self._http, Operations(self._nodes, name))

    def close(self) -> None:
        self._http.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
