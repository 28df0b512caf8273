"""The connections to one node, and one HTTP exchange on them."""

import os
import selectors
import ssl
import weakref
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from http.client import HTTPConnection, HTTPSConnection, IncompleteRead
from urllib.parse import SplitResult

# Bodies move in pieces of this size, so that the time limit is checked between them.
PIECE_BYTES = 64 << 10
# Idle connections count against the node's `http.max_connections`.
MAX_IDLE_CONNECTIONS = 32


@dataclass(frozen=True)
class Request:
    method: str
    target: str
    headers: dict[str, str]
    body: bytes


@dataclass(frozen=True)
class RawResponse:
    status: int
    index: str | None
    body: bytes


class Endpoint:
    """A connection belongs to one thread from `connect` until `exchange` returns."""

    def __init__(self, url: SplitResult, tls: ssl.SSLContext | None) -> None:
        self.url = url.geturl()
        self._parts = url
        self._tls = tls
        # Each with the ID of its process: after a fork, two would share the socket.
        self._idle: deque[tuple[int, HTTPConnection]] = deque()
        weakref.finalize(self, _close_all, self._idle)

    def connect(self, timeout: float) -> HTTPConnection:
        """Returns a kept connection or a new one. Nothing is sent yet."""
        for process, connection in _drain(self._idle):
            if process == os.getpid() and not _was_closed_by_peer(connection):
                return connection
            connection.close()
        host = self._parts.netloc
        if self._parts.scheme == "https":
            connection = HTTPSConnection(host, timeout=timeout, context=self._tls)
        else:
            connection = HTTPConnection(host, timeout=timeout)
        connection.connect()
        return connection

    def exchange(
        self, connection: HTTPConnection, request: Request, timeout: Callable[[], float]
    ) -> RawResponse:
        """`timeout` says how long the next operation on the socket may take."""
        try:
            response = self._exchange(connection, request, timeout)
        except BaseException:
            connection.close()
            # Behind a load balancer, these may lead to the same hung node.
            self.close()
            raise
        if connection.sock and len(self._idle) < MAX_IDLE_CONNECTIONS:
            self._idle.append((os.getpid(), connection))
        else:
            connection.close()
        return response

    def _exchange(
        self, connection: HTTPConnection, request: Request, timeout: Callable[[], float]
    ) -> RawResponse:
        socket = connection.sock
        socket.settimeout(timeout())
        target = self._parts.path + request.target
        try:
            connection.request(request.method, target, headers=request.headers)
            for start in range(0, len(request.body), PIECE_BYTES):
                socket.settimeout(timeout())
                connection.send(request.body[start : start + PIECE_BYTES])
        except (ConnectionError, ssl.SSLEOFError):
            pass  # A node that refuses a large body responds before it has read it.
        socket.settimeout(timeout())
        with connection.getresponse() as response:
            body = bytearray()
            while not response.isclosed() and response.length != 0:
                socket.settimeout(timeout())
                body += response.read1(PIECE_BYTES)
            if response.length:
                raise IncompleteRead(bytes(body), response.length)
            index = response.getheader("Aspen-Index")
            return RawResponse(response.status, index, bytes(body))

    def close(self) -> None:
        _close_all(self._idle)


def _drain(
    idle: deque[tuple[int, HTTPConnection]],
) -> Iterator[tuple[int, HTTPConnection]]:
    """Takes the newest first. `pop` is atomic, so threads need no lock."""
    while True:
        try:
            yield idle.pop()
        except IndexError:
            return


def _close_all(idle: deque[tuple[int, HTTPConnection]]) -> None:
    for _, connection in _drain(idle):
        connection.close()


def _was_closed_by_peer(connection: HTTPConnection) -> bool:
    with selectors.DefaultSelector() as selector:
        selector.register(connection.sock, selectors.EVENT_READ)
        return bool(selector.select(0))
