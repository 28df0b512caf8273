"""One connection to a node, for asyncio. No other module imports httptools.

The event loop hands its bytes straight to the parser. A general HTTP client would take
several times as long for a request as the node does.
"""

import asyncio
import math
from collections.abc import Coroutine
from typing import Any, TypeVar, cast

from httptools import HttpParserError, HttpParserUpgrade, HttpResponseParser

from ._clock import Deadline
from ._endpoint import TLS_ALERT, Endpoint, RawResponse, RequiresTls
from ._response import is_too_large

# For the head of a response, and for whatever else comes between two parts of its body.
MAX_HEAD_BYTES = 64 << 10
# Without these headers, a body ends with its connection.
FRAMING = {b"content-length", b"transfer-encoding"}

T = TypeVar("T")


class Connection(asyncio.BufferedProtocol):
    """Stays open after an exchange only if nothing of that exchange is left on it."""

    _transport: asyncio.Transport
    _deadline: Deadline
    _silence: float

    def __init__(self, buffer: memoryview) -> None:
        """Each read is parsed at once, so one event loop needs only one `buffer`."""
        self.is_open = False
        self._loop = asyncio.get_running_loop()
        self._buffer = buffer
        self._parser = HttpResponseParser(self)
        self._waiter: asyncio.Future[RawResponse] | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._check_at = math.inf
        self._active_at = 0.0
        self._head_bytes = 0
        self._headers: dict[bytes, bytes] = {}
        self._raw: RawResponse | None = None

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
        self._waiter, self._head_bytes = waiter, 0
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

    def _finish(self, raw: RawResponse) -> None:
        waiter, self._waiter, self._raw = self._waiter, None, None
        if waiter and not waiter.cancelled():
            waiter.set_result(raw)

    def _fail(self, error: OSError) -> None:
        self.close()
        waiter, self._waiter, self._raw = self._waiter, None, None
        if waiter and not waiter.cancelled():
            waiter.set_exception(error)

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
        self._head_bytes += nbytes
        data = self._buffer[:nbytes]
        try:
            self._parser.feed_data(data)
        except (HttpParserError, HttpParserUpgrade) as error:
            if self._head_bytes == nbytes and data[: len(TLS_ALERT)] == TLS_ALERT:
                self._fail(RequiresTls())
            else:
                self._fail(ConnectionError(f"the response is not HTTP: {error}"))
        if self._head_bytes > MAX_HEAD_BYTES:
            self._fail(ConnectionError("the head of the response is too large"))

    def eof_received(self) -> None:
        if self._raw and not self._headers.keys() & FRAMING:
            self._finish(self._raw)
        self._fail(ConnectionError("the connection was closed"))

    def connection_lost(self, error: Exception | None) -> None:
        self.is_open = False
        if self._timer:
            self._timer.cancel()
        self._fail(ConnectionError(str(error or "the connection was closed")))

    # The parser calls these.

    def on_message_begin(self) -> None:
        self._headers.clear()
        if (
            self._waiter is None
        ):  # It must not pass for the response to a later request.
            self.close()

    def on_header(self, name: bytes, value: bytes) -> None:
        if self._raw is None:  # Not a trailer.
            self._headers[name.lower()] = value

    def on_headers_complete(self) -> None:
        status = self._parser.get_status_code()
        if status >= 200:
            header = self._headers.get
            index, run = header(b"aspen-index"), header(b"aspen-run")
            self._raw = RawResponse(
                status,
                None if index is None else index.decode("latin-1"),
                None if run is None else run.decode("latin-1"),
            )

    def on_body(self, body: bytes) -> None:
        self._head_bytes = 0
        if raw := self._raw:
            raw.body += body
            if is_too_large(raw, int(self._headers.get(b"content-length", 0))):
                raw.is_cut = True
                self.close()
                self._finish(raw)

    def on_message_complete(self) -> None:
        if raw := self._raw:
            # A node that refuses a large body responds before it has read it.
            if not self._parser.should_keep_alive() or self._is_sending():
                self.close()
            self._finish(raw)

    def _is_sending(self) -> bool:
        return self.is_open and self._transport.get_write_buffer_size() > 0
