"""HTTP/1.1 connections, blocking and asyncio.

Invariant: a connection belongs either to the idle list or to one request, and only the process that opened it uses it.
A request that ends in any exception closes its connection, so no response reaches another request. The pool takes no
lock, and an idle connection is tied to no event loop, so forks and cancellations need no cleanup. httpx's pool has
none of these properties, which is why h11 is used directly.
"""

import asyncio
import contextlib
import json
import os
import socket
import ssl
import time
from collections import deque
from collections.abc import Callable, Generator, Iterator
from dataclasses import dataclass
from typing import Any, TypeVar

import h11

T = TypeVar("T")
# Yields bytes to send, or None to receive some.
Exchange = Generator[bytes | None, bytes, T]

CHUNK_BYTES = 64 * 1024
IDLE_CONNECTIONS_MAX = 64
# Nodes close idle connections, so drop them first.
IDLE_SECONDS_MAX = 4
# Concurrent asyncio requests. Watches do not count, or they could block lease renewals.
REQUESTS_MAX = 256


@dataclass(frozen=True)
class Request:
    """`timeout` applies to each step of the I/O. The response may take `wait` seconds longer."""

    address: tuple[str, int]
    method: str
    target: str
    headers: dict[str, str]
    body: bytes
    timeout: float
    wait: float


@dataclass(frozen=True)
class Response:
    """A complete response. Header names are lowercase."""

    status: int
    headers: dict[str, str]
    body: bytes

    def json(self) -> Any:
        return json.loads(self.body)


class TransportError(Exception):
    """No response arrived. Unless `sent`, the node did not get the request."""

    def __init__(self, cause: Exception, sent: bool) -> None:
        super().__init__(repr(cause))
        self.sent = sent


@contextlib.contextmanager
def transport_errors(sent: bool) -> Iterator[None]:
    try:
        yield
    except (OSError, h11.RemoteProtocolError) as cause:
        raise TransportError(cause, sent) from cause


class Connection:
    """A socket with its TLS and HTTP state. The transports do its I/O."""

    def __init__(self, sock: socket.socket, address: tuple[str, int], tls: ssl.SSLContext | None) -> None:
        self.socket = sock
        self.address = address
        self.pid = os.getpid()
        self.used = time.monotonic()
        self.http = h11.Connection(h11.CLIENT)
        self.incoming, self.outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self.tls = tls.wrap_bio(self.incoming, self.outgoing, server_hostname=address[0]) if tls else None

    def handshake(self) -> Exchange[None]:
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        if self.tls:
            yield from self.run_tls(self.tls.do_handshake)

    def run_tls(self, operation: Callable[[], T]) -> Exchange[T]:
        while True:
            try:
                return operation()
            except ssl.SSLWantReadError:
                pass
            if self.outgoing.pending:
                yield self.outgoing.read()
            if data := (yield None):
                self.incoming.write(data)
            else:
                self.incoming.write_eof()

    def write(self, data: bytes) -> Exchange[None]:
        for start in range(0, len(data), CHUNK_BYTES):
            chunk = data[start : start + CHUNK_BYTES]
            if self.tls:
                self.tls.write(chunk)
                chunk = self.outgoing.read()
            yield chunk

    def read(self) -> Exchange[bytes]:
        if tls := self.tls:
            return (yield from self.run_tls(lambda: tls.read(CHUNK_BYTES)))
        return (yield None)

    def exchange(self, request: Request) -> Exchange[Response]:
        head = h11.Request(method=request.method, target=request.target, headers=list(request.headers.items()))
        events = (head, h11.Data(request.body), h11.EndOfMessage())
        yield from self.write(b"".join(self.http.send(event) or b"" for event in events))
        status, headers, body = 0, {}, []
        while not isinstance(event := self.http.next_event(), h11.EndOfMessage):
            if event is h11.NEED_DATA:
                data = yield from self.read()
                if not data and not status:
                    raise ConnectionError("the node closed the connection without a response")
                self.http.receive_data(data)
            elif isinstance(event, h11.Response):
                status = event.status_code
                headers = {name.decode(): value.decode(errors="replace") for name, value in event.headers}
            elif isinstance(event, h11.Data):
                body.append(event.data)
        return Response(status, headers, b"".join(body))

    def is_usable(self) -> bool:
        """Returns whether this idle connection is ours, recent and still open."""
        if self.pid != os.getpid() or time.monotonic() - self.used > IDLE_SECONDS_MAX:
            return False
        try:
            self.socket.setblocking(False)
            self.socket.recv(1)
        except OSError as error:
            return isinstance(error, BlockingIOError)
        return False


class Pool:
    """Idle connections, oldest first. Threads rely on the atomic operations of `deque`."""

    def __init__(self, tls: ssl.SSLContext | None) -> None:
        self.tls = tls
        self.idle: deque[Connection] = deque()
        self.closed = False

    def check_open(self) -> None:
        """Raises after `close`. A lock's release skips this check, and its connections are not kept."""
        if self.closed:
            raise RuntimeError("the client is closed")

    def take(self, address: tuple[str, int]) -> Connection | None:
        # All requests go to one node until it fails, so connections to other nodes are not worth keeping.
        with contextlib.suppress(IndexError):
            while True:
                connection = self.idle.pop()
                if connection.address == address and connection.is_usable():
                    return connection
                connection.socket.close()
        return None

    def put_back(self, connection: Connection) -> None:
        http = connection.http
        if http.our_state is not h11.DONE or http.their_state is not h11.DONE or http.trailing_data[0]:
            connection.socket.close()
            return
        http.start_next_cycle()
        connection.used = time.monotonic()
        self.idle.append(connection)
        with contextlib.suppress(IndexError):
            while (
                self.closed
                or len(self.idle) > IDLE_CONNECTIONS_MAX
                or time.monotonic() - self.idle[0].used > IDLE_SECONDS_MAX
            ):
                self.idle.popleft().socket.close()

    def close(self) -> None:
        self.closed = True
        with contextlib.suppress(IndexError):
            while True:
                self.idle.pop().socket.close()


@contextlib.contextmanager
def closed_on_error(sock: socket.socket) -> Iterator[None]:
    try:
        yield
    except BaseException:
        sock.close()
        raise


class Transport(Pool):
    """Blocking I/O."""

    def send(self, request: Request) -> Response:
        with transport_errors(sent=False):
            connection = self.take(request.address) or self.connect(request)
        with transport_errors(sent=True), closed_on_error(connection.socket):
            response = self.run(connection.socket, connection.exchange(request), request.timeout + request.wait)
        self.put_back(connection)
        return response

    def connect(self, request: Request) -> Connection:
        sock = socket.create_connection(request.address, request.timeout)
        with closed_on_error(sock):
            connection = Connection(sock, request.address, self.tls)
            self.run(sock, connection.handshake(), request.timeout)
        return connection

    @staticmethod
    def run(sock: socket.socket, exchange: Exchange[T], timeout: float) -> T:
        sock.settimeout(timeout)
        try:
            data = next(exchange)
            while True:
                if data is None:
                    data = exchange.send(sock.recv(CHUNK_BYTES))
                    continue
                # A node that refuses an upload may close early. Its response says why.
                with contextlib.suppress(ConnectionError):
                    sock.sendall(data)
                data = next(exchange)
        except StopIteration as finished:
            result: T = finished.value
            return result


class AsyncTransport(Pool):
    """I/O on the running event loop."""

    def __init__(self, tls: ssl.SSLContext | None) -> None:
        super().__init__(tls)
        self.slots: tuple[asyncio.AbstractEventLoop, asyncio.Semaphore] | None = None

    async def send(self, request: Request) -> Response:
        with contextlib.ExitStack() as stack:
            with transport_errors(sent=False):
                if not request.wait:
                    slots = self.slots_of(asyncio.get_running_loop())
                    async with asyncio.timeout(request.timeout):
                        await slots.acquire()
                        stack.callback(slots.release)
                connection = self.take(request.address) or await self.connect(request)
            with transport_errors(sent=True), closed_on_error(connection.socket):
                exchange = connection.exchange(request)
                response = await self.run(connection.socket, exchange, request.timeout + request.wait)
            self.put_back(connection)
            return response

    def slots_of(self, loop: asyncio.AbstractEventLoop) -> asyncio.Semaphore:
        slots = self.slots
        if slots is None or slots[0] is not loop:
            slots = self.slots = (loop, asyncio.Semaphore(REQUESTS_MAX))
        return slots[1]

    async def connect(self, request: Request) -> Connection:
        loop = asyncio.get_running_loop()
        try:
            found = socket.getaddrinfo(*request.address, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST)
        except socket.gaierror:
            async with asyncio.timeout(request.timeout):
                found = await loop.getaddrinfo(*request.address, type=socket.SOCK_STREAM)
        failure = OSError("the host has no address")
        for family, kind, protocol, _, address in found:
            try:
                sock = socket.socket(family, kind, protocol)
                with closed_on_error(sock):
                    sock.setblocking(False)
                    async with asyncio.timeout(request.timeout):
                        await loop.sock_connect(sock, address)
                break
            except OSError as error:
                failure = error
        else:
            raise failure
        with closed_on_error(sock):
            connection = Connection(sock, request.address, self.tls)
            await self.run(sock, connection.handshake(), request.timeout)
        return connection

    @staticmethod
    async def run(sock: socket.socket, exchange: Exchange[T], timeout: float) -> T:
        loop = asyncio.get_running_loop()
        # A fast node may never make the socket calls suspend, which would starve other tasks.
        await asyncio.sleep(0)
        try:
            data = next(exchange)
            while True:
                received = b""
                async with asyncio.timeout(timeout):
                    if data is None:
                        received = await loop.sock_recv(sock, CHUNK_BYTES)
                    else:
                        with contextlib.suppress(ConnectionError):
                            await loop.sock_sendall(sock, data)
                data = exchange.send(received)
        except StopIteration as finished:
            result: T = finished.value
            return result
