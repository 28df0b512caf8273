"""One connection to a node, by aiohttp. No other module imports aiohttp.

Each connection has a session of its own, because a session cannot close its idle
connections and keep the busy ones.
"""

import asyncio
import io
import math
import socket

import aiohttp
from aiohttp.abc import AbstractResolver, ResolveResult
from aiohttp.http import HttpProcessingError
from yarl import URL

from ._clock import Deadline
from ._endpoint import Endpoint, RawResponse, Request
from ._errors import AspenError, Refused
from ._names import family_of
from ._response import is_too_large

# A larger body may not fit into the buffers of the sockets.
LARGE_BODY_BYTES = 64 << 10
# Before Python 3.11, asyncio's TimeoutError is not an OSError.
FAILURES = (aiohttp.ClientError, HttpProcessingError, OSError, asyncio.TimeoutError)
# How aiohttp quotes the first bytes of a TLS server's response to plain HTTP.
TLS_ALERT = r"\x15\x03"


class Resolver(AbstractResolver):
    def __init__(self, endpoint: Endpoint) -> None:
        self._name = endpoint.name
        self.seconds = 0.0

    async def resolve(
        self, host: str, port: int = 0, family: socket.AddressFamily = socket.AF_INET
    ) -> list[ResolveResult]:
        return [
            ResolveResult(
                hostname=host,
                host=address,
                port=port,
                family=family_of(address),
                proto=0,
                flags=socket.AI_NUMERICHOST,
            )
            for address in await self._name.resolve(self.seconds, asyncio.sleep)
        ]

    async def close(self) -> None:
        pass


class Connection:
    def __init__(self, endpoint: Endpoint) -> None:
        self._endpoint = endpoint
        self._resolver = Resolver(endpoint)
        connector = aiohttp.TCPConnector(
            ssl=endpoint.tls or True, resolver=self._resolver, use_dns_cache=False
        )
        self._session = aiohttp.ClientSession(
            connector=connector,
            cookie_jar=aiohttp.DummyCookieJar(),
            middlewares=[_without_retry],
            # A small compressed body could fill the memory before its size is checked.
            headers={"Accept-Encoding": "identity"},
            auto_decompress=False,
        )

    async def close(self) -> None:
        await self._session.close()

    async def exchange(
        self, request: Request, deadline: Deadline, attempt_timeout: float, wait: float
    ) -> RawResponse:
        try:
            self._resolver.seconds = deadline.limit(attempt_timeout)
            total = deadline.limit(math.inf)
        except TimeoutError as cause:
            raise self._endpoint.not_connected(cause) from cause
        is_large = len(request.body) > LARGE_BODY_BYTES
        if is_large:
            # aiohttp has no time limit for sending.
            total = min(total, attempt_timeout + 2 * wait)
        timeout = aiohttp.ClientTimeout(
            # If both run out together, the error must say that nothing was sent.
            total=total + 0.01,
            connect=self._resolver.seconds,
            sock_read=attempt_timeout + wait,
            ceil_threshold=math.inf,
        )
        try:
            async with self._session.request(
                request.method,
                URL(self._endpoint.url + request.target, encoded=True),
                headers=request.headers,
                data=io.BytesIO(request.body) if is_large else request.body or None,
                allow_redirects=False,
                timeout=timeout,
            ) as response:
                return await _read(response)
        except Failed as failed:
            failure = failed.args[0]
        except FAILURES as cause:
            failure = cause
        raise self._error_for(failure)

    def _error_for(self, failure: BaseException) -> AspenError:
        endpoint = self._endpoint
        cause = failure
        if isinstance(failure, asyncio.TimeoutError):
            cause = TimeoutError("timed out")
        elif isinstance(failure, aiohttp.ClientResponseError):
            cause = ConnectionError(failure.message)  # Its `repr` has the token.
        elif isinstance(failure, aiohttp.ClientConnectorCertificateError):
            cause = failure.certificate_error
        elif isinstance(failure, aiohttp.ClientConnectorError):
            cause = failure.os_error

        if isinstance(
            failure, (aiohttp.ClientConnectorError, aiohttp.ConnectionTimeoutError)
        ):
            error = endpoint.not_connected(cause)
        elif isinstance(failure, aiohttp.ClientResponseError) and not endpoint.tls:
            error = Refused(
                f"{endpoint.url} does not speak HTTP; if it has TLS, use https://"
            )
            # After any other unusable head, the request may have reached a node.
            error.may_have_happened = TLS_ALERT not in failure.message
        else:
            error = endpoint.no_response(cause)
        error.__cause__ = cause
        return error


async def _read(response: aiohttp.ClientResponse) -> RawResponse:
    header = response.headers.get
    raw = RawResponse(response.status, header("Aspen-Index"), header("Aspen-Run"))
    async for piece in response.content.iter_any():
        raw.body += piece
        if is_too_large(raw, response.content_length):
            raw.is_cut = True
            response.close()
            break
    return raw


class Failed(Exception):
    """Carries an error past aiohttp's own retry."""


async def _without_retry(
    request: aiohttp.ClientRequest, send: aiohttp.ClientHandlerType
) -> aiohttp.ClientResponse:
    """If aiohttp's retry could not connect, a write that was sent would seem unsent."""
    try:
        return await send(request)
    except aiohttp.ClientError as error:
        raise Failed(error) from None
