"""One connection to a node, for asyncio.

The event loop hands its bytes straight to the parser. A general HTTP client would take
several times as long for a request as the node does.
"""

import asyncio
import math
from collections.abc import Coroutine
from typing import Any, TypeVar, cast

from ._clock import Deadline
from ._endpoint import Endpoint, RawResponse
from ._httptools import ResponseParser

T = TypeVar("T")


class Connection(asyncio.BufferedProtocol):
    """Stays open after an exchange only if nothing of that exchange is left on it."""

    _transport: asyncio.Transport
    _parser: ResponseParser
    _deadline: Deadline
    _silence: float

    def __init__(self, buffer: memoryview) -> None:
        """Each read is parsed at once, so one event loop needs only one `buffer`."""
        self.is_open = False
        self._loop = asyncio.get_running_loop()
        self._buffer = buffer
        self._waiter: asyncio.Future[RawResponse] | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._check_at = math.inf
        self._active_at = 0.0

    @classmethod
    async def open(
        cls, endpoint: Endpoint, deadline: Deadline, buffer: memoryview
    ) -> "Connection":
        """Raises OSError."""
        loop = asyncio.get_running_loop()

        async def connect_to(address: str, port: int, seconds: float) -> Connection:
            new = cls(buffer)
            await new._set_up(
                loop.create_connection(lambda: new, address, port), seconds
            )
            return new

        connection = await endpoint.connect(connect_to, deadline, asyncio.sleep)
        if endpoint.tls:
            start = loop.start_tls(
                connection._transport,
                connection,
                endpoint.tls,
                server_hostname=endpoint.parts.hostname,
            )
            transport = await connection._set_up(start, deadline.left())
            if not (transport and connection.is_open):
                raise ConnectionError("the connection was closed")
            connection._transport = transport
        return connection

    async def _set_up(self, step: Coroutine[Any, Any, T], seconds: float) -> T:
        """Unlike `wait_for` before Python 3.12, this swallows no cancellation."""
        task = self._loop.create_task(step)
        try:
            await asyncio.wait([task], timeout=seconds)
            if not task.done():
                raise TimeoutError("timed out")
            return task.result()
        except (OSError, asyncio.CancelledError):
            task.cancel()
            self.close()
            raise

    def close(self) -> None:
        """The event loop closes the socket in its next turn."""
        if self.is_open:
            self.is_open = False
            self._transport.abort()

    async def exchange(
        self, message: bytes, deadline: Deadline, silence: float
    ) -> RawResponse:
        """Raises OSError. The node may be silent for `silence` seconds at a time."""
        if not self.is_open:
            raise ConnectionError("the connection was closed")
        self._active_at = self._loop.time()
        self._deadline, self._silence = deadline, silence
        self._check_by(self._active_at + deadline.limit(silence))
        waiter: asyncio.Future[RawResponse] = self._loop.create_future()
        self._waiter, self._parser = waiter, ResponseParser()
        self._transport.write(message)
        try:
            return await waiter
        except asyncio.CancelledError:
            self.close()
            raise

    def _check_by(self, end: float) -> None:
        """The timer of an earlier exchange will do, and is cheaper than a new one."""
        if end < self._check_at:
            if self._timer:
                self._timer.cancel()
            self._timer, self._check_at = self._loop.call_at(end, self._check_time), end

    def _check_time(self) -> None:
        self._check_at = math.inf
        if self._waiter:
            now = self._loop.time()
            end = min(self._active_at + self._silence, now + self._deadline.left())
            if end > now:
                self._check_by(end)
            else:
                self._fail(TimeoutError("timed out"))

    def _receive(self, data: bytes | memoryview) -> None:
        if self._waiter is None:
            # This must not pass for the response to a later request.
            self.close()
            return
        try:
            raw = self._parser.feed(data)
        except ConnectionError as error:
            self._fail(error)
            return
        if raw:
            # A node that refuses a large body responds before it has read it.
            if not self._parser.is_connection_reusable or self._is_sending():
                self.close()
            if waiter := self._take_waiter():
                waiter.set_result(raw)

    def _is_sending(self) -> bool:
        return self.is_open and self._transport.get_write_buffer_size() > 0

    def _fail(self, error: OSError) -> None:
        self.close()
        if waiter := self._take_waiter():
            waiter.set_exception(error)

    def _take_waiter(self) -> asyncio.Future[RawResponse] | None:
        """Ends the exchange. An idle connection must not keep a large body."""
        waiter, self._waiter = self._waiter, None
        if waiter is None:
            return None
        del self._parser
        return None if waiter.cancelled() else waiter

    # The event loop calls these.

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self.is_open = True

    def resume_writing(self) -> None:
        self._active_at = self._loop.time()

    def get_buffer(self, sizehint: int) -> memoryview:
        return self._buffer

    def buffer_updated(self, nbytes: int) -> None:
        self._active_at = self._loop.time()
        self._receive(self._buffer[:nbytes])

    def eof_received(self) -> None:
        self._receive(b"")

    def connection_lost(self, error: Exception | None) -> None:
        self.is_open = False
        if self._timer:
            self._timer.cancel()
        self._fail(ConnectionError(str(error or "the connection was closed")))
