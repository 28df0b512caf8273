"""One node, and what an HTTP exchange with it takes and returns."""

import ssl
from dataclasses import dataclass, field
from urllib.parse import SplitResult

from ._errors import AspenError, Refused, Unavailable, shorten
from ._names import Name
from ._observed import Observed

# How OpenSSL reports a server without TLS.
NOT_TLS = ("WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE")


@dataclass(frozen=True)
class Request:
    method: str
    target: str
    headers: dict[str, str]
    body: bytes


@dataclass
class RawResponse:
    status: int
    index: str | None
    run: str | None
    body: bytearray = field(default_factory=bytearray)
    is_cut: bool = False  # The body is too large, so only its start was read.


class Endpoint:
    def __init__(self, url: SplitResult, tls: ssl.SSLContext | None) -> None:
        self.url = url.geturl()
        self.parts = url
        self.tls = tls if url.scheme == "https" else None
        self.name = Name(url.hostname or "")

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
        error = Unavailable(f"{self.url}: {shorten(repr(cause))}")
        error.may_have_happened = True
        return error


@dataclass
class Nodes:
    """A client's endpoints, the number of the first to try, and what they have said."""

    endpoints: list[Endpoint]
    preferred: int = 0
    observed: Observed = field(default_factory=Observed)
