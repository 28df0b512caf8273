"""Sends a request to whichever node serves it.

A round tries each node once, beginning with the one that responded last. Rounds are
repeated until the deadline, unless the nodes refuse the request for good. All attempts
of a write have the same Idempotency-Key, so the write is applied at most once.
"""

import json
import ssl
import time
import uuid
from dataclasses import dataclass, replace
from http.client import BadStatusLine, HTTPException
from typing import Any

from ._clock import Deadline
from ._endpoint import Endpoint, RawResponse, Request
from ._errors import AspenError, Conflict, Denied, HistoryGone, Refused, Unavailable
from ._settings import Token

# Seconds for which a node may be silent before the next one is tried. This doubles
# after a round with a timeout, because the whole cluster may be slow.
PATIENCE = 2.0
# Seconds between two rounds; an election takes a few of these.
PAUSE = 0.25
# A large write gets the time that it needs on a link of 2 Mbit/s. A retry would only
# queue behind it.
SLOW_LINK_BYTES_PER_SECOND = 250_000
# How a wrong scheme shows: OpenSSL's reasons, and the first bytes of a response.
NOT_TLS = ("WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE")
TLS_ALERT = "\x15\x03"


@dataclass(frozen=True)
class Response:
    body: dict[str, Any]
    index: int  # the Aspen-Index header of a read


class Cluster:
    def __init__(
        self, endpoints: list[Endpoint], token: Token | None, timeout: float
    ) -> None:
        self.endpoints = endpoints
        self.timeout = timeout
        self._token = token
        self._preferred = 0

    def deadline(self) -> Deadline:
        return Deadline(self.timeout)

    def request(
        self,
        method: str,
        target: str,
        body: object = None,
        *,
        deadline: Deadline | None = None,
        patience: float = PATIENCE,
        wait: float = 0,
    ) -> Response:
        """`wait` is how long a healthy node may hold its response back."""
        request = _encode(method, target, body)
        deadline = deadline or Deadline(self.timeout + wait)
        wait += len(request.body) / SLOW_LINK_BYTES_PER_SECOND
        is_in_doubt = False
        failures: dict[Endpoint, AspenError] = {}
        while True:
            first = self._preferred
            for endpoint in self.endpoints[first:] + self.endpoints[:first]:
                number = self.endpoints.index(endpoint)
                try:
                    response = self._ask(endpoint, request, deadline, patience, wait)
                except Conflict:
                    raise  # The cluster has decided, for the earlier attempts too.
                except AspenError as error:
                    is_in_doubt |= error.may_have_happened and method != "GET"
                    if _is_same_on_every_node(error):
                        error.may_have_happened = is_in_doubt
                        raise
                    if deadline.has_passed():
                        # An attempt that was cut short says less than an earlier one.
                        failures.setdefault(endpoint, error)
                    else:
                        failures[endpoint] = error
                    self._preferred = (number + 1) % len(self.endpoints)
                else:
                    self._preferred = number
                    return response
                if deadline.has_passed():
                    break
            errors = list(failures.values())
            if deadline.left() <= PAUSE or not _may_be_temporary(errors):
                raise _combine(errors, is_in_doubt)
            if any(isinstance(error.__cause__, TimeoutError) for error in errors):
                patience *= 2
            time.sleep(PAUSE)

    def _ask(
        self,
        endpoint: Endpoint,
        request: Request,
        deadline: Deadline,
        patience: float,
        wait: float,
    ) -> Response:
        """Sends the request with the token, and again if that has been rotated."""
        if self._token is None:
            return _attempt(endpoint, request, deadline, patience, wait)
        while True:
            token = self._token.value
            headers = request.headers | {"Authorization": f"Bearer {token}"}
            signed = replace(request, headers=headers)
            try:
                return _attempt(endpoint, signed, deadline, patience, wait)
            except Denied:
                self._token.reload()
                if self._token.value == token:
                    raise


def _encode(method: str, target: str, body: object) -> Request:
    headers = {}
    payload = b""
    if method != "GET":
        headers["Idempotency-Key"] = f'"{uuid.uuid4()}"'
    if body is not None:
        payload = json.dumps(body, ensure_ascii=False).encode()
        headers["Content-Type"] = "application/json"
        headers["Content-Length"] = str(len(payload))
    return Request(method, target, headers, payload)


def _attempt(
    endpoint: Endpoint,
    request: Request,
    deadline: Deadline,
    patience: float,
    wait: float,
) -> Response:
    def limit(seconds: float) -> float:
        left = deadline.left()
        if left == 0:
            raise TimeoutError("timed out")
        return min(seconds, left)

    try:
        connection = endpoint.connect(limit(patience))
    except ssl.SSLCertVerificationError as cause:
        advice = "check the host name, and give the cluster's CA as cacert"
        raise Refused(f"{endpoint.url}: {cause.verify_message}; {advice}") from cause
    except OSError as cause:
        if isinstance(cause, ssl.SSLError) and cause.reason in NOT_TLS:
            raise Refused(f"{endpoint.url} has no TLS; use http://") from cause
        raise Unavailable(f"{endpoint.url}: {cause}") from cause
    try:
        raw = endpoint.exchange(connection, request, lambda: limit(patience + wait))
    except (OSError, HTTPException) as cause:
        if isinstance(cause, BadStatusLine) and str(cause).startswith(TLS_ALERT):
            raise Refused(f"{endpoint.url} requires TLS; use https://") from cause
        error = Unavailable(f"{endpoint.url}: {cause!r}")
        error.may_have_happened = True
        raise error from cause
    return _decode(endpoint.url, request, raw)


def _decode(url: str, request: Request, raw: RawResponse) -> Response:
    """Returns a success or a missing key, and raises everything else."""
    try:
        body = json.loads(raw.body)
        if raw.status == 200 and _is_from_aspen(request, raw, body):
            return Response(body, int(raw.index or 0))
        code = body["error"]["code"]
        message = body["error"]["message"]
    except (ValueError, LookupError, TypeError):
        body = {}
        code = None
        message = f"status {raw.status} is not from Aspen's API: {raw.body[:100]!r}"
    if code == "key_not_found":
        return Response({}, int(raw.index or 0))

    error: AspenError
    if code == "conflict":
        error = Conflict(f"{body['key']}: {message}")
        error.key = body["key"]
        error.current = body["current"]
    elif code == "history_gone":
        error = HistoryGone(f"{url}: {message}")
    elif raw.status in (401, 403):
        error = Denied(f"{url}: {message}")
    elif raw.status in (408, 429, 502, 503, 504):
        error = Unavailable(f"{url}: {message}")
    else:
        error = Refused(f"{url}: {message}")
    error.status = raw.status
    error.code = code
    # Whatever the code says, a proxy may have tried another node first.
    error.may_have_happened = not 300 <= raw.status < 500
    raise error


def _is_from_aspen(request: Request, raw: RawResponse, body: object) -> bool:
    """Another server's 200 must not pass for a missing key or a finished write."""
    if not isinstance(body, dict):
        return False
    if request.method == "GET" and request.target.startswith("/api/kv"):
        return raw.index is not None
    return "index" in body or "count" in body


def _is_same_on_every_node(error: AspenError) -> bool:
    """Tokens, histories and disks differ between nodes, but the API's rules do not."""
    return error.code is not None and error.status in (400, 413, 414, 422)


def _may_be_temporary(errors: list[AspenError]) -> bool:
    """A refusal is final, unless another node is up and may serve after an election."""
    unavailable = [error for error in errors if isinstance(error, Unavailable)]
    return len(unavailable) == len(errors) or any(error.status for error in unavailable)


def _combine(errors: list[AspenError], is_in_doubt: bool) -> AspenError:
    """The most specific error, with the messages of the unavailable nodes."""
    errors.sort(key=lambda error: (isinstance(error, Unavailable), error.code is None))
    combined = errors[0]
    others = [error for error in errors[1:] if isinstance(error, Unavailable)]
    combined.args = ("; ".join(error.args[0] for error in [combined, *others]),)
    combined.may_have_happened = is_in_doubt
    return combined
