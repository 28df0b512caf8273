"""Runs the library's coroutines with tasks, and with the connections of an event loop.

Connections and tasks belong to one event loop in one process, and a client may outlive
both. It leaves alone what it has inherited through a fork, because closing a connection
would take it out of the parent's event loop too.

A request takes many turns of an event loop, and a loop that ends cancels every task.
So threads renew and release locks, with the connections of a `BlockingCluster`. Other
calls can fail with `Unavailable` if every turn of their loop blocks for a second.
"""

import asyncio
import math
import sys
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import suppress
from functools import partial
from typing import Any, TypeVar

from ._async_connection import Connection
from ._blocking import BlockingCluster, run
from ._clock import Deadline
from ._cluster import CLEANUP_WAIT, Cluster, Flag, Job, OnFailure, Response, Work
from ._endpoint import PIECE_BYTES, Endpoint, RawResponse, Request
from ._errors import AspenError, Unavailable
from ._process import Process, this_process
from ._settings import Settings

# Each request needs a connection, and a program may start thousands of calls at once.
MAX_CONCURRENT_CALLS = 64
# For each node. Idle connections count against its `http.max_connections`.
MAX_IDLE_CONNECTIONS = MAX_CONCURRENT_CALLS
# Seconds for which closing a client waits for releases: enough to pass one hung node.
CLOSE_WAIT = 4
# Seconds between two checks whether those releases have ended.
CLOSE_CHECK = 0.005
# Turns of the event loop in which a cancellation reaches a holder in nested task groups.
CANCELLATION_TURNS = 20

T = TypeVar("T")
Idle = dict[Endpoint, list[Connection]]

# An event loop keeps only weak references to its tasks.
_jobs: set[asyncio.Task[object]] = set()


class TaskFlag(Flag):
    """Any thread may set it, and tasks of any event loop may wait for it."""

    def __init__(self) -> None:
        self._is_set = False
        self._waiters: set[asyncio.Future[None]] = set()

    def set(self) -> None:
        self._is_set = True
        for waiter in self._waiters.copy():
            _call_soon(waiter.get_loop(), waiter.cancel)

    def is_set(self) -> bool:
        return self._is_set

    async def wait(self, seconds: float) -> None:
        waiter = asyncio.get_running_loop().create_future()
        self._waiters.add(waiter)
        try:
            if not self._is_set:
                # Unlike `wait_for` before Python 3.12, this swallows no cancellation.
                timeout = None if seconds == math.inf else seconds
                await asyncio.wait([waiter], timeout=timeout)
        finally:
            self._waiters.discard(waiter)


class TaskJob(Job):
    def __init__(self, work: Work, name: str) -> None:
        self._loop = asyncio.get_running_loop()
        self._task = self._loop.create_task(work(), name=name)
        _jobs.add(self._task)
        self._task.add_done_callback(_jobs.discard)

    def was_interrupted(self) -> bool:
        return self._task.done() or not self._loop.is_running()

    def cancel(self) -> None:
        self.at_next_turn(self._task.cancel)

    def at_next_turn(self, callback: Callable[[], object]) -> None:
        _call_soon(self._loop, callback)


def _call_soon(loop: asyncio.AbstractEventLoop, callback: Callable[[], object]) -> None:
    with suppress(RuntimeError):  # The event loop is closed.
        loop.call_soon_threadsafe(callback)


class LoopState:
    """What a client has in one event loop."""

    def __init__(self) -> None:
        self.calls = asyncio.Semaphore(MAX_CONCURRENT_CALLS)
        self.queue_deadline = Deadline(0)
        self.idle: Idle = defaultdict(list)
        self.buffer = memoryview(bytearray(PIECE_BYTES))
        self.cleanups: set[Flag] = set()
        self.roll_call: asyncio.Task[None] | None = None
        self.closer = _close_at_shutdown(self.idle, self.cleanups)


class AsyncCluster(Cluster):
    def __init__(self, settings: Settings) -> None:
        super().__init__(settings)
        self._loops: dict[tuple[Process, asyncio.AbstractEventLoop], LoopState] = {}
        self._threads = BlockingCluster(settings)
        self._holders: dict[object, asyncio.Task[Any] | None] = {}

    async def _state(self) -> LoopState:
        """Never suspends."""
        key = (this_process(), asyncio.get_running_loop())
        if key not in self._loops:
            for process, loop in list(self._loops):
                if loop.is_closed():
                    self._loops.pop((process, loop), None)
            for job in _jobs.copy():
                if job.get_loop().is_closed():  # It would keep its socket for ever.
                    _jobs.discard(job)
            self._loops[key] = LoopState()
            await anext(self._loops[key].closer)
        return self._loops[key]

    async def close(self) -> None:
        state = await self._state()
        try:
            if state.roll_call and state.roll_call.cancel():
                await asyncio.wait([state.roll_call])
            await self._wait_for_releases(state)
        finally:
            self._threads.close()
            await _close_all(*state.idle.values())

    async def _wait_for_releases(self, state: LoopState) -> None:
        """Only the holder knows when its work has stopped, so only it may release."""
        end = Deadline(CLOSE_WAIT)
        for _ in range(CANCELLATION_TURNS):
            if self._holders and not end.has_passed():
                await asyncio.sleep(0)
        while state.cleanups or any(map(_is_ending, self._holders.copy().values())):
            if end.has_passed():
                return
            await asyncio.sleep(CLOSE_CHECK)

    async def first_roll_call(self, deadline: Deadline) -> None:
        """One task asks for all callers, and goes on if they are cancelled.

        Otherwise a hung node would fail every call that has a short limit of its own.
        """
        state = await self._state()
        task = state.roll_call
        if task is None or task.done():
            task = asyncio.create_task(super().first_roll_call(deadline))
            # Without a caller, asyncio would log a refusal. The next call meets it again.
            task.add_done_callback(lambda it: it.cancelled() or it.exception())
            state.roll_call = task
        await asyncio.wait([task], timeout=deadline.left())
        if task.done() and not task.cancelled():
            task.result()

    def for_threads(self) -> Cluster:
        return self._threads

    def note_holder(self, lease: object) -> None:
        self._holders[lease] = asyncio.current_task()

    def forget_holder(self, lease: object) -> None:
        self._holders.pop(lease, None)

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    def flag(self) -> Flag:
        return TaskFlag()

    def start(self, work: Work, name: str) -> Job:
        return TaskJob(work, name)

    async def clean_up(self, work: Work) -> None:
        await self._wait_briefly(await self._detach(work))

    async def shielded(self, work: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Awaits `work` in a thread. If the caller is cancelled, it is a cleanup."""
        results: list[T] = []

        async def keep_result() -> None:
            results.append(await work())

        done = await self._detach(keep_result)
        try:
            await done.wait(math.inf)
        except asyncio.CancelledError:
            await self._wait_briefly(done)
            raise
        return results[0]

    async def _detach(self, work: Work) -> Flag:
        """Never suspends, so no cancellation can keep `work` from starting."""
        cleanups = (await self._state()).cleanups
        done = TaskFlag()

        async def clean_up() -> None:
            try:
                await work()
            finally:
                cleanups.discard(done)
                done.set()

        cleanups.add(done)
        try:
            self._threads.start(clean_up, "aspen-cleanup")
        except RuntimeError:  # No thread can be started, as in an `atexit` function.
            run(clean_up())
        return done

    async def _wait_briefly(self, done: Flag) -> None:
        try:
            await done.wait(CLEANUP_WAIT)
        finally:
            if not done.is_set():
                # For a program that waits for all its tasks before it exits.
                self.start(partial(done.wait, math.inf), "aspen-cleanup")

    async def send_in_turn(
        self, request: Request, on_failure: OnFailure | None
    ) -> Response:
        """The time limit begins again whenever a node serves a call that is ahead.

        So a long queue fails no call, and an outage fails all of them in time.
        """
        state = await self._state()
        own_deadline = self.deadline()
        async with state.calls:
            deadline = max(own_deadline, state.queue_deadline, key=Deadline.left)
            if deadline.has_passed():
                raise Unavailable(
                    f"the request was not sent: for {self.timeout:g} s, no node has "
                    "served the calls ahead of it in the client's queue"
                )
            try:
                response = await self.send(
                    request, deadline=deadline, on_failure=on_failure
                )
            except AspenError as error:
                if not isinstance(error, Unavailable):
                    state.queue_deadline = self.deadline()
                raise
            state.queue_deadline = self.deadline()
            return response

    async def exchange(
        self,
        endpoint: Endpoint,
        request: Request,
        deadline: Deadline,
        attempt_timeout: float,
        wait: float,
    ) -> RawResponse:
        state = await self._state()
        idle = state.idle[endpoint]
        try:
            seconds = deadline.limit(attempt_timeout)
            connection = _take(idle) or await Connection.open(
                endpoint, Deadline(seconds), state.buffer
            )
        except OSError as cause:
            raise endpoint.not_connected(cause) from cause
        try:
            response = await connection.exchange(
                endpoint.message(request), deadline, attempt_timeout + wait
            )
        except OSError as cause:
            connection.close()
            # Behind a load balancer, these may lead to the same hung node.
            await _close_all(idle)
            raise endpoint.no_response(cause) from cause
        if connection.is_open and len(idle) < MAX_IDLE_CONNECTIONS:
            idle.append(connection)
        else:
            connection.close()
        return response


def _take(idle: list[Connection]) -> Connection | None:
    while idle:
        if (connection := idle.pop()).is_open:
            return connection
    return None


def _is_ending(holder: "asyncio.Task[Any] | None") -> bool:
    """Whether another task of this event loop has been cancelled, and still runs."""
    if holder is None or holder.done() or holder is asyncio.current_task():
        return False
    if holder.get_loop() is not asyncio.get_running_loop():
        return False
    # Python 3.10 does not tell.
    return sys.version_info < (3, 11) or holder.cancelling() > 0


async def _close_at_shutdown(idle: Idle, cleanups: set[Flag]) -> AsyncIterator[None]:
    """An event loop ends its open generators when it shuts down, or they are dropped."""
    try:
        yield
    finally:
        await _close_all(*idle.values())
        # The process may be about to exit, and would not wait for their threads.
        end = Deadline(CLEANUP_WAIT)
        for done in cleanups.copy():
            await done.wait(end.left())


async def _close_all(*pools: list[Connection]) -> None:
    for idle in pools:
        while idle:
            idle.pop().close()
    await asyncio.sleep(0)  # In this turn, the event loop closes the sockets.
