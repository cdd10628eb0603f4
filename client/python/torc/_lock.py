"""Locks: a key with a TTL in a linearizable bucket, whose revision is the fencing token."""

import contextlib
import copy
import time
from uuid import uuid4

from ._errors import ConditionFailed, LockLost, LockTimeout, OutcomeUnknown, TorcError
from ._nodes import Steps
from ._operations import Operations
from ._types import Data


class Lease:
    """A held lock. `token` is greater than that of every earlier holder."""

    def __init__(self, token: int, valid_until: float) -> None:
        self.token = token
        self._valid_until = valid_until

    @property
    def held(self) -> bool:
        return time.monotonic() < self._valid_until

    def check(self) -> None:
        """Raises LockLost unless the lock is still held."""
        if not self.held:
            raise LockLost(f"the lease with token {self.token} has ended")


class Lock:
    def __init__(self, operations: Operations, key: Data, ttl: float) -> None:
        if ttl < 1:
            raise ValueError("a lock's ttl must be at least 1 second")
        # A hung node must leave time to renew through another.
        nodes = copy.copy(operations.nodes)
        nodes.timeout = min(nodes.timeout, ttl / 3)
        self.operations = Operations(nodes, operations.bucket)
        self.key = key
        self.ttl = ttl
        self.interval = ttl / 4
        self.owner = uuid4().hex.encode()

    def acquire(self, wait: float) -> Steps[Lease]:
        deadline = time.monotonic() + wait
        while True:
            sent = time.monotonic()
            with contextlib.suppress(ConditionFailed, OutcomeUnknown):
                current = yield from self.operations.get(self.key)
                if current is None:
                    written = yield from self.operations.put(self.key, self.owner, ttl=self.ttl, if_absent=True)
                elif current.data == self.owner:
                    # An earlier attempt succeeded, but its response was lost or late.
                    written = yield from self.operations.put(self.key, self.owner, ttl=self.ttl, if_match=current.etag)
                else:
                    written = None
                    yield from self.operations.read(
                        self.key, etag=current.etag, wait=min(1, max(0.01, deadline - sent))
                    )
                if written and written.revision is not None and time.monotonic() < sent + self.ttl / 2:
                    return Lease(written.revision, sent + self.ttl)
            if time.monotonic() >= deadline:
                raise LockTimeout(f"{self.key!r} was not acquired within {wait} s")
            yield 0.02

    def own_etag(self, lease: Lease) -> Steps[str]:
        """Reads the ETag, which a renewal with an unknown outcome may have changed."""
        current = yield from self.operations.get(self.key)
        if current is None or current.data != self.owner:
            lease._valid_until = 0
            raise LockLost(f"{self.key!r} was deleted or taken over")
        return current.etag

    def renew(self, lease: Lease) -> Steps[None]:
        while lease.held:
            with contextlib.suppress(TorcError):
                etag = yield from self.own_etag(lease)
                sent = time.monotonic()
                yield from self.operations.put(self.key, self.owner, ttl=self.ttl, if_match=etag)
                if lease.held:
                    lease._valid_until = sent + self.ttl
                return
            yield 0.1

    def release(self, lease: Lease) -> Steps[None]:
        lease._valid_until = 0
        # If this fails, the key expires.
        with contextlib.suppress(TorcError):
            yield from self.operations.delete(self.key, if_match=(yield from self.own_etag(lease)))
