"""Locks, as specified in docs/guides/locks.md.

The lock is a key with a TTL in a linearizable bucket, and its revision is the fencing token. That key alone provides
exclusion. A second key, the claim, names the waiter whose turn is next.
"""

import contextlib
import logging
import os
import re
import time
from uuid import uuid4

from ._encoding import Data, key_bytes, key_text
from ._errors import ConditionFailed, LockLost, LockTimeout, NotALock, OutcomeUnknown, TorcError, Unavailable
from ._http import Response
from ._nodes import Steps, backoff
from ._operations import Operations, number, single_value
from ._types import Value, WriteOptions

log = logging.getLogger("torc")

# A value that is not a holder's id counts as data if it lasts more seconds than this.
FOREIGN_LEASE_MAX = 3600

KEY_BYTES_MAX = 1024
CLAIM_SUFFIX = b".torc-waiter"
CLAIM = re.compile(rb"(\d{1,19}) ([0-9a-fA-F]{32})")
CLAIM_TTL = 2
# A waiter reads again after this many seconds, and renews its claim.
POLL = 1
# After this many lost races a waiter claims unconditionally, or faster clients could starve it.
RACES_MAX = 2
RELEASE_SECONDS_MAX = 10


class Lease:
    """A held lock. `token` is greater than that of every earlier holder."""

    def __init__(self, token: int, valid_until: float) -> None:
        self.token = token
        self._valid_until = valid_until
        self._ended = False

    @property
    def held(self) -> bool:
        return not self._ended and time.monotonic() < self._valid_until

    def check(self) -> None:
        """Raises LockLost unless the lock is still held."""
        if not self.held:
            raise LockLost(f"the lease with token {self.token} has ended")


class Waiter:
    """One client's place among the waiters of a lock. The lowest ticket goes first."""

    def __init__(self, operations: Operations, key: bytes, owner: bytes) -> None:
        self.operations = operations
        self.lock_key = key
        self.key = key + CLAIM_SUFFIX
        self.owner = owner
        self.ticket: int | None = None
        self.has_waited = False
        self.may_have_claim = False
        self.claimed_at = 0.0
        self.races_lost = 0

    def turn(self, deadline: float) -> Steps[None]:
        """Returns when no earlier waiter is known, or at the deadline."""
        if len(self.key) > KEY_BYTES_MAX:
            return
        response = yield from self.operations.read(self.key)
        if self.ticket is None:
            self.ticket = number(response, "x-torc-revision") or 0
        while time.monotonic() < deadline:
            current = single_value(response)
            claim = CLAIM.fullmatch(current.data) if current else None
            if current and not claim:
                # The key holds an application's value, which must not be overwritten.
                return
            is_ours = bool(claim and claim[2] == self.owner)
            if current and claim and not is_ours and int(claim[1]) <= self.ticket:
                if not self.has_waited:
                    # The claim may be that of an older client, which waits even for a key that holds data.
                    yield from read_holder(self.operations, self.lock_key)
                self.has_waited, self.may_have_claim, self.races_lost = True, False, 0
                changed = yield from wait_for_change(self.operations, self.key, current, deadline)
                response = response if changed.status == 304 else changed
                continue
            is_fresh = is_ours and time.monotonic() < self.claimed_at + POLL / 2
            if is_fresh or not (current or self.has_waited) or (yield from self.claim(current)):
                return
            response = yield from self.operations.read(self.key)

    def claim(self, current: Value | None) -> Steps[bool]:
        condition: WriteOptions = {}
        if self.races_lost < RACES_MAX:
            condition = {"if_match": current.etag} if current else {"if_absent": True}
        self.may_have_claim, sent = True, time.monotonic()
        try:
            value = f"{self.ticket} {self.owner.decode()}"
            yield from self.operations.put(self.key, value, ttl=CLAIM_TTL, **condition)
        except ConditionFailed:
            self.races_lost += 1
            return False
        self.claimed_at, self.races_lost = sent, 0
        return True

    def leave(self) -> Steps[None]:
        """Withdraws the claim. If that fails, it expires."""
        if self.may_have_claim:
            with contextlib.suppress(TorcError):
                current = yield from self.operations.get(self.key)
                if current and current.data.endswith(self.owner):
                    yield from self.operations.delete(self.key, if_match=current.etag)
            self.may_have_claim = False


def read_holder(operations: Operations, key: bytes) -> Steps[Value | None]:
    """Reads a lock's key. A value that never expires, or is no holder's id and expires late, is data."""
    current = yield from operations.get(key)
    if current is None:
        return None
    ttl = current.ttl
    if ttl is None or (ttl > FOREIGN_LEASE_MAX and not re.fullmatch(rb"[0-9a-fA-F]{32}", current.data)):
        raise NotALock(f"the key {key_text(key)!r} holds data and is not a lock; give the lock a key of its own")
    return current


def wait_for_change(operations: Operations, key: bytes, known: Value, deadline: float) -> Steps[Response]:
    return operations.read(key, etag=known.etag, wait=min(POLL, max(0.05, deadline - time.monotonic())))


class Lock:
    """One acquisition. Call `release` however `acquire` ends."""

    def __init__(self, operations: Operations, key: Data, ttl: float) -> None:
        if ttl < 1:
            raise ValueError("a lock's ttl must be at least 1 second")
        # A hung node must leave time to renew through another.
        self.operations = Operations(operations.nodes.urgent(ttl / 3), operations.bucket)
        self.name = key
        self.key = key_bytes(key)
        self.ttl = ttl
        self.interval = ttl / 4
        self.owner = uuid4().hex.encode()
        self.pid = os.getpid()
        self.waiter = Waiter(self.operations, self.key, self.owner)
        self.lease: Lease | None = None
        self.may_hold = False
        self.was_lost = False

    def acquire(self, wait: float) -> Steps[Lease]:
        deadline, pauses = time.monotonic() + wait, backoff(0.05, 1)
        unknown_outcomes = 0
        while True:
            try:
                self.lease = yield from self.attempt(deadline)
            except (Unavailable, OutcomeUnknown) as error:
                # A write that went to a hung node says nothing about the lock, so it gets a second try.
                unknown_outcomes += isinstance(error, OutcomeUnknown)
                if time.monotonic() >= deadline:
                    if isinstance(error, Unavailable):
                        raise
                    if unknown_outcomes > 1:
                        raise LockTimeout(f"{self.name!r} was not acquired within {wait} s: {error}") from error
                yield next(pauses)
                continue
            if self.lease:
                return self.lease
            if time.monotonic() >= deadline:
                raise LockTimeout(f"{self.name!r} was not acquired within {wait} s")

    def attempt(self, deadline: float) -> Steps[Lease | None]:
        yield from self.waiter.turn(deadline)
        current = yield from read_holder(self.operations, self.key)
        if current and current.data != self.owner:
            self.may_hold = False
            # The first time, go back at once to claim the next turn.
            if self.waiter.has_waited and time.monotonic() < deadline:
                changed = yield from wait_for_change(self.operations, self.key, current, deadline)
                if changed.status == 404 and time.monotonic() >= deadline:
                    return (yield from self.attempt(deadline))
            self.waiter.has_waited = True
            return None
        # If the key is ours, an earlier attempt succeeded, but its response was lost or late.
        condition: WriteOptions = {"if_match": current.etag} if current else {"if_absent": True}
        self.may_hold, sent = True, time.monotonic()
        try:
            written = yield from self.operations.put(self.key, self.owner, ttl=self.ttl, **condition)
        except ConditionFailed:
            self.waiter.has_waited = True
            return None
        yield from self.waiter.leave()
        if written.revision is None or time.monotonic() >= sent + self.ttl / 2:
            return None
        return Lease(written.revision, sent + self.ttl)

    def own_etag(self) -> Steps[str | None]:
        """Reads the ETag, which a renewal with an unknown outcome may have changed. None if the key is not ours."""
        try:
            current = yield from self.operations.get(self.key)
        except TorcError as error:
            if error.kind != "no-such-bucket":
                raise
            return None
        return current.etag if current and current.data == self.owner else None

    def renew(self, lease: Lease) -> Steps[None]:
        while lease.held:
            with contextlib.suppress(TorcError):
                etag = yield from self.own_etag()
                if etag is None:
                    lease._ended = True
                if etag is None or not lease.held:
                    return
                sent = time.monotonic()
                yield from self.operations.put(self.key, self.owner, ttl=self.ttl, if_match=etag)
                if lease.held:
                    lease._valid_until = sent + self.ttl
                return
            yield 0.1

    @property
    def is_inherited(self) -> bool:
        """Whether this is a forked child's copy. The lock stays with the parent."""
        return os.getpid() != self.pid

    def release(self) -> Steps[None]:
        """Removes what this client wrote, and sets `was_lost`. May be run again after an interruption."""
        deadline = time.monotonic()
        if self.lease:
            self.lease._ended = True
            deadline = min(self.lease._valid_until, deadline + RELEASE_SECONDS_MAX)
        was_ours, pauses = False, backoff(0.05, 1)
        while self.may_hold:
            try:
                if etag := (yield from self.own_etag()):
                    was_ours = True
                    yield from self.operations.delete(self.key, if_match=etag)
                self.may_hold, self.was_lost = False, not was_ours
            except TorcError as error:
                # The condition fails if a renewal was still in flight.
                is_late = time.monotonic() >= deadline + isinstance(error, ConditionFailed)
                if is_late or not isinstance(error, ConditionFailed | Unavailable | OutcomeUnknown):
                    if self.lease:
                        log.warning("cannot release the lock %r, which will expire: %s", self.name, error)
                    break
                yield next(pauses)
        yield from self.waiter.leave()

    def check_released(self) -> None:
        if self.was_lost:
            raise LockLost(f"{self.name!r} expired, or was deleted or taken over")
