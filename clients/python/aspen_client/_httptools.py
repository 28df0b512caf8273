"""Parses a response as its bytes arrive. No other module imports httptools."""

from httptools import HttpParserError, HttpParserUpgrade, HttpResponseParser

from ._endpoint import TLS_ALERT, RawResponse, RequiresTls
from ._response import is_too_large

# For the head of a response, and for whatever else comes between two parts of its body.
MAX_HEAD_BYTES = 64 << 10
# Without these headers, a body ends with its connection.
FRAMING = {b"content-length", b"transfer-encoding"}


class ResponseParser:
    """For one response. httptools calls the methods that begin with `on_`."""

    def __init__(self) -> None:
        self.is_connection_reusable = False
        self._parser = HttpResponseParser(self)
        self._head_bytes = 0
        self._headers: dict[bytes, bytes] = {}
        self._raw: RawResponse | None = None
        self._is_complete = False

    def feed(self, data: bytes | memoryview) -> RawResponse | None:
        """Returns the response once it is complete, or raises ConnectionError.

        Empty `data` means that the peer has closed the connection.
        """
        if data:
            self._parse(data)
            if not self._is_complete:
                return None
        elif self._raw is None or self._headers.keys() & FRAMING:
            raise ConnectionError("the connection was closed")
        del self._parser  # This cycle of references would keep a large body in memory.
        return self._raw

    def _parse(self, data: bytes | memoryview) -> None:
        if self._head_bytes > MAX_HEAD_BYTES:
            raise ConnectionError("the head of the response is too large")
        self._head_bytes += len(data)
        try:
            self._parser.feed_data(data)
        except (HttpParserError, HttpParserUpgrade) as error:
            self.is_connection_reusable = False
            if not self._headers and data[: len(TLS_ALERT)] == TLS_ALERT:
                raise RequiresTls from error
            if not self._is_complete:
                raise ConnectionError(f"the response is not HTTP: {error}") from error

    def on_message_begin(self) -> None:
        if self._is_complete:
            raise HttpParserError("a second response")
        self._headers.clear()

    def on_header(self, name: bytes, value: bytes) -> None:
        if self._raw is None:  # Not a trailer.
            self._headers[name.lower()] = value

    def on_headers_complete(self) -> None:
        status = self._parser.get_status_code()
        if status >= 200:
            self._raw = RawResponse.of(status, self._text)

    def _text(self, header: str) -> str | None:
        value = self._headers.get(header.encode())
        return None if value is None else value.decode("latin-1")

    def on_body(self, body: bytes) -> None:
        self._head_bytes = 0
        if raw := self._raw:
            raw.body += body
            if is_too_large(raw, int(self._headers.get(b"content-length", 0))):
                self._is_complete = raw.is_cut = True

    def on_message_complete(self) -> None:
        if self._raw and not self._is_complete:
            self._is_complete = True
            self.is_connection_reusable = self._parser.should_keep_alive()
