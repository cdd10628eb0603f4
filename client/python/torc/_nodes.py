"""Failover and retries.

Operations are generators without I/O, so that the sync and async clients share them. They yield a request to send or
seconds to sleep, and receive the response or have the transport's error thrown in.
"""

import os
import random
import ssl
import time
from collections.abc import Generator, Mapping, Sequence
from typing import TypeVar

import httpx

from ._errors import OutcomeUnknown, TorcError, Unavailable, from_problem

T = TypeVar("T")
Steps = Generator[httpx.Request | float, httpx.Response | None, T]

ROUNDS = 3
# Nodes remember an idempotency key for at least this many seconds.
IDEMPOTENCY_WINDOW = 60
NOT_SENT = (httpx.ConnectError, httpx.ConnectTimeout, httpx.PoolTimeout)
ABSENT = "no-such-key"
# Watches must not take the connections that lease renewals need. Nodes close idle connections, so drop them first.
LIMITS = httpx.Limits(max_connections=1000, max_keepalive_connections=20, keepalive_expiry=4)


def duration(seconds: float | None) -> str | None:
    return None if seconds is None else f"{round(seconds * 1000)}ms"


def failure(response: httpx.Response, writes: bool) -> TorcError | None:
    if response.is_success or response.status_code in (300, 304):
        return None
    try:
        problem = {**response.json()}
    except (ValueError, TypeError):
        problem = {"detail": response.text[:200]}
    error = from_problem(problem | {"status": response.status_code}, writes)
    return None if error.kind == ABSENT else error


class Nodes:
    """The addresses and credentials of a cluster."""

    def __init__(
        self, addresses: str | Sequence[str], token: str | None, ca: str | os.PathLike[str] | None, timeout: float
    ) -> None:
        addresses = addresses.split(",") if isinstance(addresses, str) else addresses
        if not addresses or not all(addresses) or timeout <= 0:
            raise ValueError("expected at least one node address and a positive timeout")
        ca = ca or os.environ.get("TORC_CA")
        token = token or os.environ.get("TORC_TOKEN")
        scheme = "https://" if ca or any("https://" in address for address in addresses) else "http://"
        self.urls = [("" if "://" in address else scheme) + address.strip().rstrip("/") for address in addresses]
        if not all(url.startswith(scheme) for url in self.urls):
            raise ValueError(f"every node address must use {scheme}")
        self.tls = ssl.create_default_context(cafile=ca)
        self.authorization = f"Bearer {token.strip()}" if token else None
        self.timeout = timeout
        self.preferred = 0

    def send(
        self,
        method: str,
        path: str,
        *,
        query: Mapping[str, str | int | None] | None = None,
        headers: Mapping[str, str | None] | None = None,
        body: bytes | None = None,
        writes: bool = False,
        idempotent: bool = False,
        wait: float = 0,
    ) -> Steps[httpx.Response]:
        """Sends a request to one node after another, for as long as repeating it is safe."""
        parameters = httpx.QueryParams({name: value for name, value in (query or {}).items() if value is not None})
        if parameters:
            path += f"{'&' if '?' in path else '?'}{parameters}"
        # The node gives up first, because it can tell whether it wrote anything.
        deadline = duration(min(0.8 * self.timeout, 60))
        given = {"Authorization": self.authorization, "X-Torc-Deadline": deadline, **(headers or {})}
        fields = {name: value for name, value in given.items() if value is not None}
        for name, value in fields.items():
            if not (value.isascii() and value.isprintable()) or value != value.strip():
                raise ValueError(f"{name} must be printable ASCII without surrounding spaces")
        extensions = {"timeout": httpx.Timeout(self.timeout, read=self.timeout + wait).as_dict()}
        started, first = time.monotonic(), self.preferred
        unknown = None
        for attempt in range(ROUNDS * len(self.urls)):
            rounds, offset = divmod(attempt, len(self.urls))
            if rounds and not offset:
                yield random.uniform(0.25, 0.5) * rounds
            # Connecting, sending and executing may each take a timeout.
            if unknown and time.monotonic() - started + 3 * self.timeout > IDEMPOTENCY_WINDOW:
                break
            index = (first + offset) % len(self.urls)
            error: TorcError
            try:
                response = yield httpx.Request(
                    method, self.urls[index] + path, headers=fields, content=body, extensions=extensions
                )
            except httpx.RequestError as cause:
                kind = OutcomeUnknown if writes and not isinstance(cause, NOT_SENT) else Unavailable
                error = kind(f"{self.urls[index]}: {cause!r}")
            else:
                assert response is not None
                if (refusal := failure(response, writes)) is None:
                    return response
                error = refusal
            if not isinstance(error, Unavailable | OutcomeUnknown):
                break
            self.preferred = (index + 1) % len(self.urls)
            if isinstance(error, OutcomeUnknown):
                unknown = error
                if not idempotent:
                    break
        raise unknown or error
