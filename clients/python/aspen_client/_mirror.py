"""A local copy of a prefix, which a thread or a task keeps up to date.

A fork leaves that thread behind, and that task stops with its event loop. The next use
of the mirror then starts a successor, which reads the keys again. Where a thread
is not safe, readers keep the copy up to date themselves.

Stale keys may be of a cluster that is restored from a backup before it has a quorum
again, and then uses the same indexes for other writes. So a mirror that begins with them
reads the keys again too, instead of watching from their index.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import AsyncIterator, Iterator
from contextlib import AbstractAsyncContextManager, AbstractContextManager

from ._blocking import run
from ._clock import Deadline
from ._cluster import Cluster, Job, give_up
from ._errors import AspenError, HistoryGone, Unavailable
from ._listing import Listing
from ._process import Process, this_process, threads_are_safe
from ._snapshot import Snapshot
from ._watch import POLL_SECONDS, Cursor

# Seconds between attempts after an error.
RETRY_PAUSE = 1
# Seconds for which readers wait for the keys of a successor: enough for two hung nodes.
CATCH_UP_WAIT = 5
# Seconds after an error until a reader without a thread is kept waiting again.
REFRESH_PAUSE = 10
# Seconds without a response after which the keys may be out of date although no request
# has failed, as when the event loop or the whole process has stood still.
STALE_AFTER = 10

log = logging.getLogger("aspen_client")


class Follower:
    """The copy of one process. Once started, only its job changes `current`."""

    def __init__(self, cluster: Cluster, prefix: str, current: Snapshot) -> None:
        self._cluster = cluster
        self._prefix = prefix
        self._process = this_process()
        self._job = Job()
        self._is_started = False
        self._next_refresh = Deadline(POLL_SECONDS)
        self._closed = cluster.flag()
        # Set and replaced at each change, so a waiter takes it before it checks.
        self._changed = cluster.flag()
        self._has_warned = False
        self._successors: dict[Process, Follower] = {}
        self._catch_up = Deadline(0)
        self._fresh = Deadline(STALE_AFTER)
        self.current = current
        self.error: AspenError | None = None

    def why_stale(self) -> AspenError | None:
        if self.error is None and self._fresh.has_passed():
            return Unavailable(f"the mirror has had no response for {STALE_AFTER} s")
        return self.error

    def start(self, *, is_behind: bool = False) -> None:
        self._is_started = True
        self._job = self._cluster.start(lambda: self._follow(is_behind), "aspen-mirror")

    def is_running(self) -> bool:
        if self._process != this_process():
            return False
        return self._is_started and not self._job.was_interrupted()

    async def refresh(self) -> None:
        """Takes the place of a job: reads the keys if that is due, in one round."""
        if self._next_refresh.has_passed():
            try:
                listing = Listing(self._cluster, self._prefix, on_failure=give_up)
                self._publish(self._unless_same(await listing.snapshot()))
                self._next_refresh = Deadline(POLL_SECONDS)
            except AspenError as error:
                self._report(error)
                self._next_refresh = Deadline(REFRESH_PAUSE)

    def successor(self) -> Follower:
        new = Follower(self._cluster, self._prefix, self.current)
        new._is_started = True  # Other threads may get it before its job begins.
        new.error = not_caught_up()
        new._catch_up = Deadline(CATCH_UP_WAIT)
        # `setdefault` is atomic, so threads agree without a mutex that a fork may hold.
        successor = self._successors.setdefault(this_process(), new)
        if successor is new:
            new.start(is_behind=True)
            self.close()  # Its event loop may run again.
        return successor

    def close(self) -> None:
        if self._process == this_process():
            self._closed.set()
            self._job.cancel()
            self._wake()

    async def wait_caught_up(self) -> None:
        """Waits until a successor has read the keys, or has failed to."""
        while True:
            changed = self._changed
            if self._catch_up.has_passed() or self._closed.is_set():
                return
            await changed.wait(self._catch_up.left())

    async def wait_changed(self, seen: Snapshot, seconds: float) -> None:
        """May return early."""
        changed = self._changed
        if self.current is seen and not self._closed.is_set():
            await changed.wait(seconds)

    async def _follow(self, is_behind: bool) -> None:
        listing = Listing(
            self._cluster, self._prefix, on_failure=self._report, may_queue=False
        )
        cursor = None if is_behind else self._cursor_at(self.current)
        interruptions = self.current._interruptions
        while not self._closed.is_set():
            try:
                if cursor is None:
                    latest = await listing.snapshot()
                    cursor = self._cursor_at(latest)
                    interruptions = latest._interruptions
                    latest = self._unless_same(latest)
                else:
                    latest = await self._with_next_writes(cursor)
                    if interruptions != self._cluster.observed.interruptions:
                        # The node may have come back with older data.
                        cursor = None
                        continue
                self._publish(latest)
            except AspenError as error:
                if cursor and isinstance(error, HistoryGone):
                    cursor = None
                else:
                    self._report(error)
                    await self._closed.wait(RETRY_PAUSE)

    def _unless_same(self, latest: Snapshot) -> Snapshot:
        """Reading the keys again is no change."""
        return self.current if latest._as_dict() == self.current._as_dict() else latest

    def _cursor_at(self, keys: Snapshot) -> Cursor:
        return Cursor(self._cluster, {"prefix": self._prefix}, keys.index)

    async def _with_next_writes(self, cursor: Cursor) -> Snapshot:
        wait = 0 if self.error else POLL_SECONDS
        writes = await cursor.fetch(wait, on_failure=self._report)
        current = self.current
        last = {key: value for write in writes for key, value in write.changes.items()}
        # A renewal is no change.
        is_same = all(current.get(key) == value for key, value in last.items())
        return current if is_same else current._after(writes)

    def _publish(self, latest: Snapshot) -> None:
        if not self._closed.is_set():
            self.current = latest
            self._fresh = Deadline(STALE_AFTER)
            self.error = None
            self._has_warned = False
            self._end_catch_up()

    def _report(self, error: AspenError) -> None:
        if not self._has_warned and not self._closed.is_set():
            log.warning("cannot follow %r: %s", self._prefix, error)
        self._has_warned = True
        self.error = error
        self._end_catch_up()

    def _end_catch_up(self) -> None:
        self._catch_up = Deadline(0)
        self._wake()

    def _wake(self) -> None:
        changed = self._changed
        self._changed = self._cluster.flag()
        changed.set()


def not_caught_up() -> AspenError:
    return Unavailable("the mirror has not caught up in this process or event loop")


class BaseMirror:
    def __init__(self, listing: Listing, current: Snapshot) -> None:
        self._is_closed = False
        self._follower = Follower(listing.cluster, listing.prefix, current)
        if listing.stale:
            self._follower.error = Unavailable(
                "the mirror began with one node's data, and has not caught up yet"
            )
        if threads_are_safe():
            self._follower.start(is_behind=listing.stale)

    def _running_follower(self) -> Follower:
        follower = self._follower
        while not self._is_closed and not follower.is_running():
            follower = self._follower = follower.successor()
        return follower

    async def _caught_up_follower(self) -> Follower:
        follower = self._running_follower()
        if not self._is_closed:
            await follower.wait_caught_up()
        return follower

    async def _wait_changed(self, seen: Snapshot, wait: float | None) -> bool:
        end = Deadline(math.inf if wait is None else wait)
        while True:
            follower = self._running_follower()
            if follower.current is not seen or self._is_closed or end.has_passed():
                return follower.current is not seen
            # The follower's event loop may be another one, and stop meanwhile.
            await follower.wait_changed(seen, min(end.left(), POLL_SECONDS))

    def _close(self) -> None:
        self._is_closed = True
        self._follower.close()


class Mirror(BaseMirror, AbstractContextManager["Mirror"]):
    """A local copy of the keys with a prefix. It never shows half of a batch.

    In an outage, the mirror keeps its last keys, logs a warning and keeps trying. After
    a lost connection or a node's restart, it reads all keys again.
    Iterating yields the current keys, and then the latest ones after each change.

    After a fork, the first use in the child waits up to 5 seconds for the present keys.
    """

    @property
    def current(self) -> Snapshot:
        """The latest keys. Reading this makes no request."""
        return self._follower_for_reading().current

    @property
    def error(self) -> AspenError | None:
        """Why `current` may be out of date, or None while the mirror follows.

        This is set as soon as every endpoint has failed once, or after 10 seconds
        without a response. With `stale=True`, it is set until the mirror has caught up.
        """
        follower = self._follower_for_reading()
        return follower.error if self._is_closed else follower.why_stale()

    def _follower_for_reading(self) -> Follower:
        follower = self._follower
        if self._is_closed or follower.is_running() or threads_are_safe():
            return run(self._caught_up_follower())
        run(follower.refresh())
        return follower

    def wait_changed(self, seen: Snapshot, wait: float | None = None) -> bool:
        """Waits up to `wait` seconds, and says whether `current` is newer than `seen`."""
        return run(self._wait_changed(seen, wait))

    def __iter__(self) -> Iterator[Snapshot]:
        while not self._is_closed:
            seen = self.current
            yield seen
            self.wait_changed(seen)

    def close(self) -> None:
        """Stops following, and ends all iterations."""
        self._close()

    def __exit__(self, *exception: object) -> None:
        self.close()


class AsyncMirror(BaseMirror, AbstractAsyncContextManager["AsyncMirror"]):
    """A `Mirror` for asyncio. Any thread may read `current` and `error`.

    After a fork, or in a later event loop, the first use starts following again.
    Iterating waits for that, but `current` cannot, so `error` is set until then.
    """

    @property
    def current(self) -> Snapshot:
        """The latest keys. Reading this makes no request."""
        return self._follower_for_reading().current

    @property
    def error(self) -> AspenError | None:
        """Why `current` may be out of date, or None while the mirror follows."""
        follower = self._follower_for_reading()
        if self._is_closed:
            return follower.error
        return follower.why_stale() if follower.is_running() else not_caught_up()

    def _follower_for_reading(self) -> Follower:
        try:
            asyncio.get_running_loop()
        except RuntimeError:
            return self._follower
        return self._running_follower()

    async def wait_changed(self, seen: Snapshot, wait: float | None = None) -> bool:
        """Waits up to `wait` seconds, and says whether `current` is newer than `seen`."""
        await asyncio.sleep(0)  # A caller that polls must let the mirror's task run.
        return await self._wait_changed(seen, wait)

    def __aiter__(self) -> AsyncIterator[Snapshot]:
        return Copies(self)

    async def close(self) -> None:
        """Stops following, and ends all iterations."""
        self._close()

    async def __aexit__(self, *exception: object) -> None:
        await self.close()


class Copies(AsyncIterator[Snapshot]):
    """Unlike a generator, this goes on after a wait for its next item was cancelled."""

    def __init__(self, mirror: AsyncMirror) -> None:
        self._mirror = mirror
        self._seen: Snapshot | None = None

    async def __anext__(self) -> Snapshot:
        if self._seen is not None:
            await self._mirror.wait_changed(self._seen)
        follower = await self._mirror._caught_up_follower()
        if self._mirror._is_closed:
            raise StopAsyncIteration
        self._seen = follower.current
        return self._seen
