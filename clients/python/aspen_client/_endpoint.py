"""One node, and what an HTTP exchange with it takes and returns."""

import math
import re
import ssl
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TypeVar
from urllib.parse import SplitResult

from ._clock import Deadline
from ._errors import AspenError, Refused, Unavailable, shorten
from ._names import Name
from ._observed import Observed

# How OpenSSL reports a server without TLS.
NOT_TLS = ("WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE")
# The first bytes of a TLS server's response to plain HTTP.
TLS_ALERT = b"\x15\x03"
# Bodies move in pieces of this size, so that the limits are checked between them.
PIECE_BYTES = 256 << 10
PLAIN_ID = re.compile("[!-~]{1,100}")

T = TypeVar("T")


class RequiresTls(ConnectionError):
    """The response began with `TLS_ALERT`."""


@dataclass(slots=True)
class Request:
    method: str
    target: str
    headers: dict[str, str]
    body: bytes


@dataclass(slots=True)
class RawResponse:
    status: int
    index: str | None
    run: str | None
    cluster: str | None
    is_behind: bool  # Other nodes may have a much newer index.
    body: bytearray = field(default_factory=bytearray)
    is_cut: bool = False  # The body is too large, so only its start was read.

    @classmethod
    def of(cls, status: int, header: Callable[[str], str | None]) -> "RawResponse":
        """The run and the cluster go into later requests, so they must be plain."""
        run, cluster = (
            text if text and PLAIN_ID.fullmatch(text) else None
            for text in (header("aspen-run"), header("aspen-cluster"))
        )
        is_behind = header("aspen-behind") is not None
        return cls(status, header("aspen-index"), run, cluster, is_behind)


class Endpoint:
    def __init__(self, url: SplitResult, tls: ssl.SSLContext | None) -> None:
        self.url = url.geturl()
        self.parts = url
        self.tls = tls if url.scheme == "https" else None
        self.name = Name(url.hostname or "")
        self._port = url.port or (443 if self.tls else 80)

    async def connect(
        self,
        connect_to: Callable[[str, int, float], Awaitable[T]],
        deadline: Deadline,
        sleep: Callable[[float], Awaitable[None]],
    ) -> T:
        """Each address but the last gets half of the time that is left."""
        *addresses, last = await self.name.resolve(deadline.left(), sleep)
        for address in addresses:
            with suppress(OSError):
                return await connect_to(
                    address, self._port, deadline.limit(math.inf) / 2
                )
        return await connect_to(last, self._port, deadline.limit(math.inf))

    def message(self, request: Request) -> bytes:
        """Nothing needs escaping: targets are quoted, and settings are visible ASCII."""
        head = (
            f"{request.method} {self.parts.path}{request.target} HTTP/1.1\r\n"
            f"Host: {self.parts.netloc}\r\n"
            # A small compressed body could fill the memory before its size is checked.
            "Accept-Encoding: identity\r\n"
        )
        for name, value in request.headers.items():
            head += f"{name}: {value}\r\n"
        return f"{head}\r\n".encode() + request.body

    def not_connected(self, cause: BaseException) -> AspenError:
        """The error of a request that has not been sent."""
        if isinstance(cause, ssl.SSLCertVerificationError):
            advice = "check the host name, and give the cluster's CA as cacert"
            return Refused(f"{self.url}: {cause.verify_message}; {advice}")
        if isinstance(cause, ssl.SSLError) and cause.reason in NOT_TLS:
            return Refused(f"{self.url} has no TLS; use http://")
        return Unavailable(f"{self.url}: {cause}")

    def no_response(self, cause: BaseException) -> AspenError:
        """The error of a request that may have arrived."""
        if isinstance(cause, RequiresTls):
            return Refused(f"{self.url} requires TLS; use https://")
        error = Unavailable(f"{self.url}: {shorten(repr(cause))}")
        error.may_have_happened = True
        return error


@dataclass
class Nodes:
    """A client's endpoints, the number of the first to try, and what they have said."""

    endpoints: list[Endpoint]
    preferred: int = 0
    observed: Observed = field(default_factory=Observed)
