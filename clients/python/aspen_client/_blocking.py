"""Runs the library's coroutines with `http.client` and threads.

Each operation here blocks instead of suspending, so `run` needs no event loop.
"""

import io
import math
import selectors
import socket
import ssl
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable, Coroutine, Iterable, Iterator
from http.client import (
    BadStatusLine,
    HTTPConnection,
    HTTPException,
    HTTPResponse,
    HTTPSConnection,
)
from typing import Any, TypeVar, cast

from ._clock import Deadline
from ._cluster import CLEANUP_WAIT, Cluster, Flag, Job, Response, Work, encode
from ._endpoint import Endpoint, RawResponse, Request
from ._errors import Refused
from ._names import family_of
from ._process import Process, this_process
from ._response import is_too_large
from ._settings import Settings

# Bodies move in pieces of this size, so that the limits are checked between them.
PIECE_BYTES = 64 << 10
# For each node. Idle connections count against its `http.max_connections`.
MAX_IDLE_CONNECTIONS = 32
# The first bytes of a TLS server's response to plain HTTP.
TLS_ALERT = "\x15\x03"

T = TypeVar("T")
Idle = deque[tuple[Process, HTTPConnection]]


def run(coroutine: Coroutine[Any, Any, T]) -> T:
    try:
        coroutine.send(None)
    except StopIteration as end:
        return cast(T, end.value)
    raise AssertionError("a blocking call has suspended")


class ThreadFlag(Flag):
    def __init__(self) -> None:
        self._event = threading.Event()

    def set(self) -> None:
        self._event.set()

    def is_set(self) -> bool:
        return self._event.is_set()

    async def wait(self, seconds: float) -> None:
        self._event.wait(None if seconds == math.inf else seconds)


class BlockingCluster(Cluster):
    """A connection belongs to one thread for the time of an exchange."""

    def __init__(self, settings: Settings) -> None:
        super().__init__(settings)
        self._idle: dict[Endpoint, Idle] = {node: deque() for node in self.endpoints}
        weakref.finalize(self, _close_all, list(self._idle.values()))

    def request(self, method: str, target: str) -> Response:
        return run(self.send(encode(method, target)))

    def close(self) -> None:
        _close_all(self._idle.values())

    async def sleep(self, seconds: float) -> None:
        time.sleep(seconds)  # noqa: ASYNC251

    def flag(self) -> Flag:
        return ThreadFlag()

    def start(self, work: Work, name: str) -> Job:
        threading.Thread(target=lambda: run(work()), name=name, daemon=True).start()
        return Job()

    async def clean_up(self, work: Work) -> None:
        thread = threading.Thread(target=lambda: run(work()), daemon=True)
        thread.start()
        thread.join(CLEANUP_WAIT)

    async def exchange(
        self,
        endpoint: Endpoint,
        request: Request,
        deadline: Deadline,
        attempt_timeout: float,
        wait: float,
    ) -> RawResponse:
        idle = self._idle[endpoint]
        try:
            seconds = deadline.limit(attempt_timeout)
            connection = _take(idle) or await self._connect(endpoint, Deadline(seconds))
        except OSError as cause:
            raise endpoint.not_connected(cause) from cause
        try:
            response = _exchange(
                connection,
                endpoint,
                request,
                lambda: deadline.limit(attempt_timeout + wait),
            )
        except BaseException as cause:
            connection.close()
            # Behind a load balancer, these may lead to the same hung node.
            _close_all([idle])
            if isinstance(cause, BadStatusLine) and str(cause).startswith(TLS_ALERT):
                raise Refused(f"{endpoint.url} requires TLS; use https://") from cause
            if isinstance(cause, (OSError, HTTPException)):
                raise endpoint.no_response(cause) from cause
            raise
        if connection.sock and not response.is_cut and len(idle) < MAX_IDLE_CONNECTIONS:
            idle.append((this_process(), connection))
        else:
            connection.close()
        return response

    async def _connect(self, endpoint: Endpoint, deadline: Deadline) -> HTTPConnection:
        connection: HTTPConnection
        if endpoint.tls:
            connection = HTTPSConnection(endpoint.parts.netloc, context=endpoint.tls)
        else:
            connection = HTTPConnection(endpoint.parts.netloc)
        addresses = await endpoint.name.resolve(deadline.left(), self.sleep)
        sock = _connect_to_any(addresses, connection.port, deadline)
        if endpoint.tls:
            with sock:  # The TLS socket takes the descriptor over.
                sock.settimeout(deadline.limit(math.inf))
                sock = endpoint.tls.wrap_socket(sock, server_hostname=connection.host)
        connection.sock = sock
        return connection


def _connect_to_any(
    addresses: list[str], port: int, deadline: Deadline
) -> socket.socket:
    """Each address but the last gets half of the time that is left."""
    for address in addresses[:-1]:
        try:
            return _connect_to(address, port, deadline.limit(math.inf) / 2)
        except OSError:
            continue
    return _connect_to(addresses[-1], port, deadline.limit(math.inf))


def _connect_to(address: str, port: int, seconds: float) -> socket.socket:
    sock = socket.socket(family_of(address))
    try:
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        sock.settimeout(seconds)
        sock.connect((address, port))
    except BaseException:
        sock.close()
        raise
    return sock


class TimedReader(io.RawIOBase):
    """Stands in for the socket of a response, and sets the timeout for each read.

    `http.client` reads until a line is complete, so a single timeout would begin again
    with each byte of a header.
    """

    def __init__(self, sock: socket.socket, timeout: Callable[[], float]) -> None:
        self._sock = sock
        self._timeout = timeout
        # This keeps the socket open if the response says that the connection closes.
        self._file = sock.makefile("rb", buffering=0)

    def makefile(self, mode: str) -> io.BufferedIOBase:
        return io.BufferedReader(self)

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int | None:
        self._sock.settimeout(self._timeout())
        return self._file.readinto(buffer)

    def close(self) -> None:
        self._file.close()
        super().close()


def _exchange(
    connection: HTTPConnection,
    endpoint: Endpoint,
    request: Request,
    timeout: Callable[[], float],
) -> RawResponse:
    """`timeout` says how long the next operation on the socket may take."""
    sock = connection.sock
    sock.settimeout(timeout())
    target = endpoint.parts.path + request.target
    try:
        connection.request(request.method, target, headers=request.headers)
        for start in range(0, len(request.body), PIECE_BYTES):
            sock.settimeout(timeout())
            connection.send(request.body[start : start + PIECE_BYTES])
    except (ConnectionError, ssl.SSLEOFError):
        pass  # A node that refuses a large body responds before it has read it.
    connection.response_class = cast(
        type[HTTPResponse],
        lambda _, method: HTTPResponse(cast(Any, TimedReader(sock, timeout))),
    )
    with connection.getresponse() as response:
        header = response.getheader
        raw = RawResponse(response.status, header("Aspen-Index"), header("Aspen-Run"))
        declared_bytes = response.length
        while not response.isclosed() and response.length != 0:
            raw.body += response.read1(PIECE_BYTES)
            if is_too_large(raw, declared_bytes):
                raw.is_cut = True
                return raw
        if response.length:
            raise ConnectionError(f"the last {response.length} bytes are missing")
        return raw


def _take(idle: Idle) -> HTTPConnection | None:
    for process, connection in _drain(idle):
        if process == this_process() and not _was_closed_by_peer(connection):
            return connection
        connection.close()
    return None


def _drain(idle: Idle) -> Iterator[tuple[Process, HTTPConnection]]:
    """Takes the newest first. `pop` is atomic, so threads need no lock."""
    while True:
        try:
            yield idle.pop()
        except IndexError:
            return


def _close_all(pools: Iterable[Idle]) -> None:
    for idle in pools:
        for _, connection in _drain(idle):
            connection.close()


def _was_closed_by_peer(connection: HTTPConnection) -> bool:
    with selectors.DefaultSelector() as selector:
        selector.register(connection.sock, selectors.EVENT_READ)
        return bool(selector.select(0))
