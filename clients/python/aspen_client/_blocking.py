"""Runs the library's coroutines with sockets and threads.

Each operation here blocks instead of suspending, so `run` needs no event loop.

`Client` must work without other packages, so `http.client` parses the responses unless
httptools is installed, which halves the processor time of a call.
"""

import io
import math
import select
import socket
import ssl
import threading
import time
import weakref
from collections import deque
from collections.abc import Coroutine, Iterable, Iterator
from contextlib import suppress
from http.client import BadStatusLine, HTTPException, HTTPResponse
from typing import Any, TypeVar, cast

from ._clock import Deadline
from ._cluster import CLEANUP_WAIT, Cluster, Flag, Job, Response, Work, encode
from ._endpoint import (
    PIECE_BYTES,
    TLS_ALERT,
    Endpoint,
    RawResponse,
    Request,
    RequiresTls,
)
from ._names import family_of
from ._process import Process, this_process
from ._response import is_too_large
from ._settings import Settings

try:
    from ._httptools import ResponseParser
except ImportError:
    HAS_HTTPTOOLS = False
else:
    HAS_HTTPTOOLS = True

# For each node. Idle connections count against its `http.max_connections`.
MAX_IDLE_CONNECTIONS = 32
# Each read allocates this much, which is slower for more.
READ_BYTES = 64 << 10

T = TypeVar("T")
Idle = deque[tuple[Process, socket.socket]]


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
            sock = _take(idle) or await self._connect(endpoint, Deadline(seconds))
        except OSError as cause:
            raise endpoint.not_connected(cause) from cause
        try:
            timed = TimedSocket(sock, deadline, attempt_timeout + wait)
            # A node that refuses a large body responds before it has read it.
            with suppress(ConnectionError, ssl.SSLEOFError):
                timed.sendall(endpoint.message(request))
            read = _read_with_httptools if HAS_HTTPTOOLS else _read_with_http_client
            response, is_reusable = read(timed)
        except BaseException as cause:
            sock.close()
            # Behind a load balancer, these may lead to the same hung node.
            _close_all([idle])
            if isinstance(cause, (OSError, HTTPException)):
                raise endpoint.no_response(cause) from cause
            raise
        if is_reusable and len(idle) < MAX_IDLE_CONNECTIONS:
            idle.append((this_process(), sock))
        else:
            sock.close()
        return response

    async def _connect(self, endpoint: Endpoint, deadline: Deadline) -> socket.socket:
        sock = await endpoint.connect(_connect_to, deadline, self.sleep)
        if endpoint.tls is None:
            return sock
        with sock:  # The TLS socket takes the descriptor over.
            sock.settimeout(deadline.limit(math.inf))
            host = endpoint.parts.hostname
            return endpoint.tls.wrap_socket(sock, server_hostname=host)


async def _connect_to(address: str, port: int, seconds: float) -> socket.socket:
    sock = socket.socket(family_of(address))
    try:
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        sock.settimeout(seconds)
        sock.connect((address, port))
    except BaseException:
        sock.close()
        raise
    return sock


class TimedSocket(io.RawIOBase):
    """Stands in for a socket during one exchange, and sets the timeout for each operation.

    `http.client` reads until a line is complete, so a single timeout would begin again
    with each byte of a header.
    """

    def __init__(self, sock: socket.socket, deadline: Deadline, silence: float) -> None:
        self._sock = sock
        self._deadline = deadline
        self._silence = silence

    def sendall(self, message: bytes) -> None:
        for start in range(0, len(message), PIECE_BYTES):
            self._timed().sendall(memoryview(message)[start : start + PIECE_BYTES])

    def recv(self) -> bytes:
        return self._timed().recv(READ_BYTES)

    def makefile(self, mode: str) -> io.BufferedIOBase:
        return io.BufferedReader(self)

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        return self._timed().recv_into(buffer)

    def _timed(self) -> socket.socket:
        seconds = self._deadline.limit(self._silence)
        # Each system call passes the GIL on, which is slow among many threads.
        if not math.isclose(seconds, self._sock.gettimeout() or 0, abs_tol=0.001):
            self._sock.settimeout(seconds)
        return self._sock


def _read_with_httptools(sock: TimedSocket) -> tuple[RawResponse, bool]:
    """Also says whether the connection can take another request."""
    parser = ResponseParser()
    while (raw := parser.feed(sock.recv())) is None:
        pass
    return raw, parser.is_connection_reusable


def _read_with_http_client(sock: TimedSocket) -> tuple[RawResponse, bool]:
    with HTTPResponse(cast(Any, sock)) as response:
        try:
            response.begin()
            # `begin` skips only the status 100, and runs again once it has no headers.
            while response.status < 200:
                response.headers = cast(Any, None)
                response.begin()
        except BadStatusLine as error:
            if str(error).startswith(TLS_ALERT.decode()):
                raise RequiresTls from error
            raise
        raw = RawResponse.of(response.status, response.headers.get)
        declared_bytes = response.length
        while not response.isclosed() and response.length != 0:
            raw.body += response.read1(READ_BYTES)
            if is_too_large(raw, declared_bytes):
                raw.is_cut = True
                return raw, False
        if response.length:
            raise ConnectionError(f"the last {response.length} bytes are missing")
        return raw, not response.will_close


def _take(idle: Idle) -> socket.socket | None:
    for process, sock in _drain(idle):
        if process == this_process() and _is_quiet(sock):
            return sock
        sock.close()
    return None


def _drain(idle: Idle) -> Iterator[tuple[Process, socket.socket]]:
    """Takes the newest first. `pop` is atomic, so threads need no lock."""
    while True:
        try:
            yield idle.pop()
        except IndexError:
            return


def _close_all(pools: Iterable[Idle]) -> None:
    for idle in pools:
        for _, sock in _drain(idle):
            sock.close()


def _is_quiet(sock: socket.socket) -> bool:
    """False if the peer has closed an idle connection, or has sent something unasked."""
    if not hasattr(select, "poll"):  # Elsewhere, `select` fails with many open files.
        return not select.select([sock], [], [], 0)[0]
    poll = select.poll()
    poll.register(sock, select.POLLIN)
    return not poll.poll(0)
