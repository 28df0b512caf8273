"""Sends a request to whichever node serves it.

A round tries each node once, beginning with the one that responded last. Rounds are
repeated until the deadline, unless the nodes refuse the request for good. All attempts
of a write have the same Idempotency-Key, so the write is applied at most once. Their
Idempotency-After lets the cluster refuse the write if that key may be forgotten.

The rules of this library are coroutines that wait only through a `Cluster`. So they are
the same for `Client`, whose cluster blocks, and for `AsyncClient`, whose cluster awaits.
"""

import copy
import secrets
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, NoReturn

from ._clock import Deadline
from ._endpoint import Endpoint, RawResponse, Request
from ._errors import (
    AspenError,
    Conflict,
    Denied,
    HistoryGone,
    Refused,
    Unavailable,
    shorten,
)
from ._json import to_json
from ._observed import FRESH
from ._response import parse_body, parse_index
from ._settings import Settings

# Asks for the data that a node has, which needs no quorum.
STALE = "consistency=stale"
# Seconds for which a node may be silent before the next one is tried. This doubles
# after a round with a timeout, because the whole cluster may be slow. It also doubles
# when a write times out, because each repetition waits for the disks again.
ATTEMPT_TIMEOUT = 2.0
# Seconds between two rounds; an election takes a few of these.
PAUSE = 0.25
# A large write gets the time that it needs on a link of 2 Mbit/s. A retry would only
# queue behind it.
SLOW_LINK_BYTES_PER_SECOND = 250_000
# Seconds for which a cancelled or interrupted call waits for its cleanup.
CLEANUP_WAIT = 1
# An index from before every attempt of a write that may have been carried out.
AFTER = "Idempotency-After"
# Its response has the node's cluster and index, and needs neither a token nor a leader.
LIVEZ = Request("GET", "/livez", {}, b"")
# Seconds for which a node may be silent in a roll call. It is only skipped after that.
ROLL_CALL_TIMEOUT = 1.0
# How often a load balancer is asked for a node that is not behind.
TRIES_FOR_INDEX = 8
Work = Callable[[], Coroutine[Any, Any, object]]
OnFailure = Callable[[AspenError], None]


@dataclass(slots=True)
class Response:
    body: dict[str, Any]
    index: int  # the Aspen-Index header of a read
    run: str | None


class Flag(ABC):
    """An event that is set at most once."""

    @abstractmethod
    def set(self) -> None: ...

    @abstractmethod
    def is_set(self) -> bool: ...

    @abstractmethod
    async def wait(self, seconds: float) -> None: ...


class Job:
    """Work in the background. A thread cannot be cancelled, so work checks a flag too."""

    def cancel(self) -> None:
        pass

    def was_interrupted(self) -> bool:
        return False

    def at_next_turn(self, callback: Callable[[], object]) -> None:
        """Calls back when the job's event loop is free, or at once if it has none."""
        callback()


class Cluster(ABC):
    def __init__(self, settings: Settings) -> None:
        self.endpoints = settings.nodes.endpoints
        self.timeout = settings.timeout
        self._token = settings.token
        self._nodes = settings.nodes
        self.observed = settings.nodes.observed

    @abstractmethod
    async def exchange(
        self,
        endpoint: Endpoint,
        request: Request,
        deadline: Deadline,
        attempt_timeout: float,
        wait: float,
    ) -> RawResponse:
        """Sends a request once, or raises AspenError.

        Connecting may take `attempt_timeout`. The node may be silent for `wait` more.
        """

    @abstractmethod
    async def sleep(self, seconds: float) -> None: ...

    @abstractmethod
    def flag(self) -> Flag: ...

    @abstractmethod
    def start(self, work: Work, name: str) -> Job: ...

    @abstractmethod
    async def clean_up(self, work: Work) -> None:
        """Starts `work` in a thread, and waits for it up to `CLEANUP_WAIT`."""

    def for_threads(self) -> "Cluster":
        """The same nodes, for work that must not depend on an event loop."""
        return self

    def note_holder(self, lease: object) -> None:
        """The calling task is the one that will release `lease`."""

    def forget_holder(self, lease: object) -> None:
        pass

    def deadline(self) -> Deadline:
        return Deadline(self.timeout)

    def by_preference(self) -> list[Endpoint]:
        """The endpoints, beginning with the one that has responded last."""
        first = self._nodes.preferred
        return self.endpoints[first:] + self.endpoints[:first]

    async def call(
        self,
        method: str,
        target: str,
        body: object = None,
        on_failure: OnFailure | None = None,
        *,
        may_queue: bool = True,
    ) -> Response:
        """An ordinary request. One for a lock, a watch or a mirror must not queue."""
        request = encode(method, target, body)
        if may_queue:
            return await self.send_in_turn(request, on_failure)
        return await self.send(request, on_failure=on_failure)

    async def send_in_turn(
        self, request: Request, on_failure: OnFailure | None
    ) -> Response:
        """Threads need no queue, because their number limits the requests."""
        return await self.send(request, on_failure=on_failure)

    async def send(
        self,
        request: Request,
        *,
        deadline: Deadline | None = None,
        attempt_timeout: float = ATTEMPT_TIMEOUT,
        wait: float = 0,
        on_failure: OnFailure | None = None,
    ) -> Response:
        """`wait` is how long a healthy node may hold its response back.

        `on_failure` gets the error of each round that is followed by another one.
        """
        for endpoint in self.endpoints:
            endpoint.name.prefetch()
        deadline = deadline or Deadline(self.timeout + wait)
        # A hung node must leave time for the others. A single endpoint may be a load
        # balancer, which sends the next attempt to another node.
        seconds = min(self.timeout, deadline.left())
        attempt_timeout = min(attempt_timeout, seconds / max(len(self.endpoints), 2))
        # The roll call must not shrink these shares, or a slow cluster would fit in none.
        roll_call_seconds = 0.0
        if len(self.endpoints) > 1 and self.observed.needs_roll_call:
            before = deadline.left()
            await self.first_roll_call(deadline)
            roll_call_seconds = before - deadline.left()
        wait += len(request.body) / SLOW_LINK_BYTES_PER_SECOND
        # A write that has an index was sent by an earlier call.
        is_in_doubt = AFTER in request.headers
        failures: dict[Endpoint, AspenError] = {}
        while True:
            for endpoint in self.by_preference():
                number = self.endpoints.index(endpoint)
                untried = max(len(self.endpoints) - len(failures), 1)
                share = (deadline.left() + roll_call_seconds) / untried
                seconds = min(attempt_timeout, share)
                quick = Deadline(FRESH)
                try:
                    if request.method != "GET" and not (
                        is_in_doubt and AFTER in request.headers
                    ):
                        await self._set_after(request, endpoint, deadline, seconds)
                    response = await self.send_to(
                        endpoint, request, deadline, seconds, wait
                    )
                except Conflict:
                    raise  # The cluster has decided, for the earlier attempts too.
                except AspenError as error:
                    is_in_doubt |= error.may_have_happened and request.method != "GET"
                    if _is_forgotten(error):
                        # Without doubt, the next attempt gets a newer index. During a
                        # slow attempt, a proxy may have tried another node first.
                        self.observed.note_index(None)
                        is_in_doubt |= quick.has_passed()
                    if _has_lost_watch(request, error):
                        self.observed.interruptions += 1
                    if _is_same_on_every_node(error) or (
                        _is_forgotten(error) and is_in_doubt
                    ):
                        error.may_have_happened = is_in_doubt
                        raise
                    if deadline.has_passed():
                        # An attempt that was cut short says less than an earlier one.
                        failures.setdefault(endpoint, error)
                    else:
                        failures[endpoint] = error
                    if is_in_doubt and _has_timed_out(error):
                        attempt_timeout *= 2
                    self._nodes.preferred = (number + 1) % len(self.endpoints)
                else:
                    self._nodes.preferred = number
                    return response
                if deadline.has_passed():
                    break
            errors = list(failures.values())
            if deadline.left() <= PAUSE or not _may_be_temporary(errors):
                raise _combine(errors, is_in_doubt)
            if any(_has_timed_out(error) for error in errors):
                attempt_timeout *= 2
            if on_failure:
                on_failure(_combine(errors, is_in_doubt))
            await self.sleep(PAUSE)

    async def first_roll_call(self, deadline: Deadline) -> None:
        await self._roll_call(deadline)

    async def _ask_all(self, seconds: float) -> dict[Endpoint, RawResponse]:
        """Asks side by side, so that the endpoints that hang cost `seconds` together."""
        limit = Deadline(seconds)
        responses: dict[Endpoint, RawResponse] = {}

        async def ask(endpoint: Endpoint, done: Flag) -> None:
            try:
                with suppress(AspenError):
                    raw = await self.exchange(endpoint, LIVEZ, limit, seconds, 0)
                    responses[endpoint] = raw
            finally:
                done.set()

        flags = {endpoint: self.flag() for endpoint in self.endpoints}
        jobs = []
        try:
            for endpoint, done in flags.items():
                try:
                    jobs.append(self.start(partial(ask, endpoint, done), "aspen-ask"))
                except RuntimeError:  # No thread can be started.
                    await ask(endpoint, done)
            for done in flags.values():
                await done.wait(max(limit.left(), 0))
        finally:
            for job in jobs:
                job.cancel()
        return {it: responses[it] for it in self.endpoints if it in responses}

    async def _roll_call(self, deadline: Deadline) -> None:
        """Asks all endpoints for their cluster and index, and prefers a current one."""
        seconds = min(ROLL_CALL_TIMEOUT, deadline.left() / 4)
        limit = Deadline(seconds)
        responses = await self._ask_all(seconds)
        observed = self.observed
        observed.note_roll_call(
            {it.url: raw.cluster for it, raw in responses.items() if raw.cluster}
        )
        # On a slow cluster, the next call would only wait in vain again.
        if responses or limit.has_passed():
            observed.needs_roll_call = False
        if responses:
            best = min(responses, key=lambda it: responses[it].is_behind)
            self._nodes.preferred = self.endpoints.index(best)
        # A fenced node names no cluster, and its index may be that of another one.
        serving = [raw for raw in responses.values() if raw.cluster == observed.cluster]
        indexes = [parse_index(raw.index) or 0 for raw in serving]
        observed.note_index(max(indexes, default=0) or None)

    async def _set_after(
        self, request: Request, endpoint: Endpoint, deadline: Deadline, seconds: float
    ) -> None:
        """Asks the endpoint, unless the client has seen an index just now.

        That request is part of the attempt, so its failure counts as the write's.
        """
        index = self.observed.fresh_index()
        if index is None:
            for _ in range(TRIES_FOR_INDEX if len(self.endpoints) == 1 else 1):
                raw = await self.exchange(endpoint, LIVEZ, deadline, seconds, 0)
                if not raw.is_behind:
                    break
            # A node that is starting does not tell.
            index = parse_index(raw.index)
            if not raw.is_behind:
                self.observed.note_index(index)
            elif len(self.endpoints) > 1:
                with suppress(Refused):
                    await self._roll_call(deadline)
                    index = self.observed.fresh_index()
        if index is None:
            request.headers.pop(AFTER, None)
        else:
            request.headers[AFTER] = str(index)

    async def send_to(
        self,
        endpoint: Endpoint,
        request: Request,
        deadline: Deadline,
        attempt_timeout: float,
        wait: float,
    ) -> Response:
        """Sends the request to one node, and again after a rotation or a restore."""
        observed = self.observed
        while True:
            token = self._token.value if self._token else None
            headers = request.headers.copy()
            if token:
                headers["Authorization"] = f"Bearer {token}"
            if cluster := observed.cluster:
                headers["Aspen-Cluster"] = cluster
            signed = Request(request.method, request.target, headers, request.body)
            try:
                raw = await self.exchange(
                    endpoint, signed, deadline, attempt_timeout, wait
                )
                observed.needs_roll_call = False
                if (
                    raw.cluster
                    and not observed.note_cluster(endpoint.url, raw.cluster)
                    and raw.status == 421
                    and endpoint.url in observed.members
                ):
                    await self._roll_call(deadline)
                if raw.status == 421 and observed.cluster != cluster:
                    continue
                observed.note_run(raw.run)
                response = _decode(endpoint.url, request, raw)
                # A stale read may come from a node that is cut off.
                if request.method != "GET":
                    observed.note_index(response.body.get("index"))
                elif response.index and not request.target.endswith(STALE):
                    observed.note_index(response.index)
                return response
            except Denied:
                if self._token is None:
                    raise
                self._token.reload()
                if self._token.value == token:
                    raise


def encode(method: str, target: str, body: object = None) -> Request:
    headers = {}
    payload = b""
    if method != "GET":
        headers["Idempotency-Key"] = f'"{_idempotency_key()}"'
    if body is not None:
        payload = to_json(body)
        headers["Content-Type"] = "application/json"
        headers["Content-Length"] = str(len(payload))
    return Request(method, target, headers, payload)


def _idempotency_key() -> str:
    """Begins with the time, because a node stores keys in order faster than random ones.

    The rest comes from the operating system, so a forked child repeats none.
    """
    return f"{time.time_ns() // 1_000_000:012x}{secrets.token_hex(16)}"


def give_up(error: AspenError) -> NoReturn:
    """An `on_failure` that ends a request after one round."""
    raise error


def _decode(url: str, request: Request, raw: RawResponse) -> Response:
    """Returns a success or a missing key, and raises everything else."""
    body = parse_body(request, raw)
    index = parse_index(raw.index) or 0
    if body is None:
        body = {}
        code = None
        fault = "has a body that is too large for" if raw.is_cut else "is not from"
        message = f"status {raw.status} {fault} Aspen's API: {bytes(raw.body[:100])!r}"
    elif raw.index == "0" and request.target.endswith(STALE):
        # A new or replaced node would report that no key exists.
        empty = Unavailable(f"{url}: the node has not received the cluster's data yet")
        empty.status = 503
        raise empty
    elif raw.status == 200:
        return Response(body, index, raw.run)
    else:
        code = shorten(body["error"]["code"])
        message = shorten(body["error"]["message"])
    if code == "key_not_found":
        return Response({}, index, raw.run)

    error: AspenError
    if code == "conflict":
        error = Conflict(f"{shorten(body['key'])}: {message}")
        error.key = body["key"]
        error.current = body["current"]
    elif code == "history_gone":
        error = HistoryGone(f"{url}: {message}")
    elif raw.status in (401, 403):
        error = Denied(f"{url}: {message}")
    elif raw.status in (408, 429, 502, 503, 504) or code == "unconfirmed":
        error = Unavailable(f"{url}: {message}")
    else:
        error = Refused(f"{url}: {message}")
    error.status = raw.status
    error.code = code
    # Whatever the code says, a proxy may have tried another node first.
    error.may_have_happened = not 300 <= raw.status < 500
    raise error


def _has_timed_out(error: AspenError) -> bool:
    return isinstance(error.__cause__, TimeoutError)


def _has_lost_watch(request: Request, error: AspenError) -> bool:
    is_lost = error.status in (None, 502, 503, 504)
    return is_lost and request.target.startswith("/api/watch")


def _is_forgotten(error: AspenError) -> bool:
    """The cluster may have forgotten the earlier attempts, and did not apply this one."""
    return error.status == 410 and error.code == "unconfirmed"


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
    # The next round may combine the same errors again.
    combined = copy.copy(errors[0])
    combined.__cause__ = errors[0].__cause__
    others = [error for error in errors[1:] if isinstance(error, Unavailable)]
    combined.args = ("; ".join(error.args[0] for error in [combined, *others]),)
    combined.may_have_happened = is_in_doubt
    return combined
