"""A lock: a key with a TTL, whose value is unique to one acquisition.

The key lives for at least its TTL from the moment when a write was first sent. The
holder counts from that moment on its own clock, so no hung request can delay the news
of a loss. A lock that was lost stays lost, even if a late renewal succeeds.

Threads renew and release the key, also for asyncio. There, each renewal waits until the
event loop has had one turn since the last, so a program that hangs loses its locks.
"""

from __future__ import annotations

import asyncio
import logging
import math
import os
import socket
import threading
import uuid
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from functools import partial
from itertools import cycle
from typing import TYPE_CHECKING
from urllib.parse import urlencode

from ._batch import Batch
from ._blocking import run
from ._clock import Deadline, now
from ._cluster import ATTEMPT_TIMEOUT, PAUSE, Cluster, Flag, Job, Response, encode
from ._endpoint import Endpoint, Request
from ._errors import AspenError, Conflict, HistoryGone, LockLost, Unavailable
from ._listing import key_path
from ._process import this_process
from ._watch import POLL_SECONDS, Cursor

if TYPE_CHECKING:
    from ._asyncio import AsyncCluster

# Fractions of the TTL. The last quarter is the holder's time to stop its work.
RENEW_AFTER = 0.2
LOST_AFTER = 0.75
# For one node. After that, the next node gets the write too.
ATTEMPT_SHARE = 0.1
# Seconds after which a waiter reads the clock again: a wait does not count a suspend.
CLOCK_CHECK = 1
# Seconds between two checks whether a blocked event loop has had its turn.
TURN_CHECK = 0.02

log = logging.getLogger("aspen_client")


class Lease:
    """One acquisition. In a forked child it is not held, and touches nothing."""

    def __init__(self, cluster: Cluster, key: str, ttl: int) -> None:
        self.key = key
        self.fencing_token = 0
        self._cluster = cluster
        self._threads = cluster.for_threads()
        self._ttl = ttl
        self._holder = f"{socket.gethostname()} {os.getpid()} {uuid.uuid4()}"
        self._process = this_process()
        self._mutex = threading.RLock()
        self._ended = cluster.flag()
        self._ended_for_threads = self._threads.flag()
        self._watcher = Job()
        self._loss: str | None = None
        self._is_released = False
        self._sent_at = now()
        self._last_turn = self._sent_at
        self._failed_renewals = 0

    async def take(self) -> None:
        """Raises Conflict if someone else holds the lock."""
        deadline = self._cluster.deadline()
        claim = self._put(None)
        self._cluster.note_holder(self)
        try:
            self.fencing_token = await self._write(self._cluster, claim, deadline)
            # After a slow response, too little is left of the TTL to begin any work.
            while self._seconds_until(LOST_AFTER / 2) <= 0:
                self._sent_at = now()
                await self._cluster.send(
                    self._put(self._holder),
                    deadline=deadline,
                    attempt_timeout=self._ttl * LOST_AFTER / 2,
                )
            self._start_watcher()
            self._threads.start(self._keep_renewing, "aspen-lock")
        except (AspenError, GeneratorExit):
            self._cluster.forget_holder(self)
            raise
        except BaseException:  # A cancellation, or an exception from a signal handler.
            self.stop()
            await self._cluster.clean_up(lambda: self._withdraw(claim))
            raise

    async def _withdraw(self, claim: Request) -> None:
        """The claim may still be on its way, and could land after a plain delete.

        Once a repetition has a result, its idempotency key keeps it from doing that.
        """
        try:
            await self._write(self._threads, claim, self._threads.deadline())
        except Conflict:
            return
        except AspenError:
            pass
        await self.delete_key()

    def _start_watcher(self) -> None:
        self._watcher = self._cluster.start(self._watch_key, "aspen-lock")
        self._note_turn()

    def _note_turn(self) -> None:
        self._last_turn = now()

    def _is_loop_stuck(self) -> bool:
        return self._last_turn < self._sent_at

    def follow_caller(self) -> None:
        """Moves to the caller's event loop if the former one has stopped."""
        if self._watcher.was_interrupted() and self.is_held():
            self._watcher.cancel()
            self._start_watcher()

    def is_held(self) -> bool:
        if self._is_inherited():
            return False
        with self._mutex:
            if self._seconds_until(LOST_AFTER) <= 0:
                if self._is_loop_stuck():
                    self._end("its event loop was blocked, or has stopped")
                else:
                    self._end("no renewal was acknowledged in time")
            return not self._ended.is_set()

    async def wait_lost(self, wait: float | None) -> bool:
        end = Deadline(math.inf if wait is None else wait)
        while self.is_held():
            self.follow_caller()
            if end.has_passed():
                return False
            await self._ended.wait(
                min(end.left(), self._seconds_until(LOST_AFTER), CLOCK_CHECK)
            )
        return True

    async def commit(self, batch: Batch) -> int:
        if not self.is_held():
            raise self._lost()
        self.follow_caller()
        # The caller must be free to stop its work when the lock is lost.
        seconds = min(self._cluster.timeout, self._seconds_until(LOST_AFTER))
        try:
            return await self._commit(self._cluster, batch, Deadline(seconds))
        except Conflict as conflict:
            if conflict.key != self.key or conflict.current == self._holder:
                raise
            self._end_as_taken()
            raise self._lost() from conflict

    def stop(self) -> bool:
        """Stops the renewals, and says whether the caller is to delete the key."""
        if self._is_inherited():
            return False
        with self._mutex:
            if self._is_released:
                return False
            self._is_released = True
            if self.is_held():
                self._end(None)
        self._watcher.cancel()
        return True

    async def delete_key(self) -> bool:
        """Blocks, also for asyncio."""
        seconds = min(
            self._cluster.timeout, max(self._seconds_until(1), ATTEMPT_TIMEOUT)
        )
        try:
            batch = Batch().delete(self.key)
            await self._commit(self._threads, batch, Deadline(seconds))
        except Conflict:
            # Later than that, the key may have expired after the work had ended.
            if self._seconds_until(1) > 0:
                self._loss = self._loss or "its key was deleted or overwritten"
            return False
        except AspenError as error:
            log.warning("cannot release %r, so it has to expire: %s", self.key, error)
            return False
        return True

    def raise_if_lost(self) -> None:
        if self._loss and not self._is_inherited():
            raise self._lost()

    def _is_inherited(self) -> bool:
        return self._process != this_process()

    def _seconds_until(self, fraction: float) -> float:
        return self._sent_at + fraction * self._ttl - now()

    def _end(self, loss: str | None) -> None:
        with self._mutex:
            if not self._ended.is_set():
                self._loss = loss
                self._ended.set()
                self._ended_for_threads.set()
                self._cluster.forget_holder(self)

    def _end_as_taken(self) -> None:
        self._end("its key has expired, or was deleted or overwritten")

    def _lost(self) -> LockLost:
        reason = self._loss or "it was released"
        if self._is_inherited():
            reason = "it stays with the process that took it before the fork"
        return LockLost(f"the lock {self.key!r} is no longer held: {reason}")

    def _put(self, expect: str | None) -> Request:
        body = {"value": self._holder, "ttl": self._ttl, "expect": expect}
        return encode("PUT", key_path(self.key), body)

    async def _write(self, cluster: Cluster, put: Request, deadline: Deadline) -> int:
        attempt_timeout = min(ATTEMPT_TIMEOUT, ATTEMPT_SHARE * self._ttl)
        response = await cluster.send(
            put, deadline=deadline, attempt_timeout=attempt_timeout
        )
        return int(response.body["index"])

    async def _commit(self, cluster: Cluster, batch: Batch, deadline: Deadline) -> int:
        body = batch._body()
        # A conflict names the first condition that fails.
        body["expect"] = [{"key": self.key, "value": self._holder}, *body["expect"]]
        request = encode("POST", "/api/kv", body)
        response = await cluster.send(request, deadline=deadline)
        return int(response.body["index"])

    async def _keep_renewing(self) -> None:
        """A slow renewal goes on beside the next one, and the first response counts.

        So neither a hung node nor a slow cluster costs the lock.
        """
        endpoints = cycle(self._cluster.by_preference())
        endpoint = next(endpoints)
        ended = self._ended_for_threads
        while self.is_held():
            if (until_due := self._seconds_until(RENEW_AFTER)) > 0:
                await ended.wait(min(until_due, CLOCK_CHECK))
            elif self._is_loop_stuck():
                await ended.wait(TURN_CHECK)
            else:
                last_sent_at = self._sent_at
                done = self._threads.flag()
                renew = partial(self._renew, endpoint, done)
                self._threads.start(renew, "aspen-renewal")
                await done.wait(ATTEMPT_SHARE * self._ttl)
                if self._sent_at == last_sent_at:
                    endpoint = next(endpoints)
                    if done.is_set():
                        await ended.wait(PAUSE)

    async def _renew(self, endpoint: Endpoint, done: Flag) -> None:
        """A renewal that comes twice, or after the release, does no harm."""
        sent_at = now()
        self._watcher.at_next_turn(self._note_turn)
        seconds = LOST_AFTER * self._ttl
        put = self._put(self._holder)
        try:
            await self._threads.send_to(endpoint, put, Deadline(seconds), seconds, 0)
        except Conflict:
            self._end_as_taken()
        except AspenError as error:
            self._failed_renewals += 1
            if self._failed_renewals == len(self._cluster.endpoints):
                log.warning("cannot renew %r: %s", self.key, error)
        else:
            self._failed_renewals = 0
            with self._mutex:
                if self.is_held():
                    self._sent_at = max(self._sent_at, sent_at)
        finally:
            done.set()

    async def _watch_key(self) -> None:
        """Notices a deleted or overwritten key sooner than the next renewal would."""
        after: int | None = self.fencing_token
        while self.is_held():
            try:
                if after is None:
                    # The watch has missed changes, as after a restore.
                    read = await _read(self._cluster, self.key)
                    after = read.index
                    if read.body.get("value") != self._holder:
                        self._end_as_taken()
                cursor = Cursor(self._cluster, {"key": self.key}, after)
                while self.is_held():
                    write = await cursor.poll(POLL_SECONDS)
                    if write and write.changes[self.key] != self._holder:
                        self._end_as_taken()
            except AspenError:
                after = None
                await self._ended.wait(PAUSE)


class BaseLock:
    key: str
    fencing_token: int

    def __init__(self, lease: Lease) -> None:
        self._lease = lease
        self.key = lease.key
        self.fencing_token = lease.fencing_token

    def is_held(self) -> bool:
        """Turns False at least a quarter of the TTL before the key can expire."""
        return self._lease.is_held()


class Lock(BaseLock, AbstractContextManager["Lock"]):
    """A held lock, which renews itself until it is released or lost.

    Leaving its `with` block releases the lock, and raises `LockLost` if the lock was
    lost within the block. Dropping the object does not release it. A forked child
    neither holds the lock nor releases it.

    fencing_token: larger than that of every earlier holder.
    """

    def wait_lost(self, wait: float | None = None) -> bool:
        """Waits up to `wait` seconds, and says whether the lock is lost or released."""
        return run(self._lease.wait_lost(wait))

    def commit(self, batch: Batch) -> int:
        """Like `Client.commit`, but only while the cluster sees this lock as held."""
        return run(self._lease.commit(batch))

    def release(self) -> bool:
        """Deletes the key if it is still this holder's, and says whether it did.

        If no node responds, this logs a warning, and the key expires by itself.
        """
        return self._lease.stop() and run(self._lease.delete_key())

    def __exit__(self, kind: type[BaseException] | None, *details: object) -> None:
        self.release()
        if kind is None:
            self._lease.raise_if_lost()


class AsyncLock(BaseLock, AbstractAsyncContextManager["AsyncLock"]):
    """A `Lock` for asyncio. A loop that is blocked for half of the TTL can lose it.

    A task that is cancelled within the `async with` block releases the lock. It waits
    for that up to a second, and then leaves the release to go on in the background.
    """

    def __init__(self, lease: Lease, cluster: AsyncCluster) -> None:
        super().__init__(lease)
        self._cluster = cluster

    async def wait_lost(self, wait: float | None = None) -> bool:
        """Waits up to `wait` seconds, and says whether the lock is lost or released."""
        await asyncio.sleep(0)  # A caller that polls must give the event loop its turn.
        return await self._lease.wait_lost(wait)

    async def commit(self, batch: Batch) -> int:
        """Like `Client.commit`, but only while the cluster sees this lock as held."""
        return await self._lease.commit(batch)

    async def release(self) -> bool:
        """Like `Lock.release`. The release goes on if this call is cancelled."""
        if not self._lease.stop():
            return False
        return await self._cluster.shielded(self._lease.delete_key)

    async def __aenter__(self) -> AsyncLock:  # noqa: PYI034
        # Another task may have acquired it, as one of `asyncio.wait_for` does.
        if self.is_held():
            self._cluster.note_holder(self._lease)
            self._lease.follow_caller()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, *details: object
    ) -> None:
        if kind is None or not issubclass(kind, asyncio.CancelledError):
            await self.release()
        elif self._lease.stop():
            await self._cluster.clean_up(self._lease.delete_key)
        if kind is None:
            self._lease.raise_if_lost()


async def acquire(cluster: Cluster, key: str, ttl: int, wait: float) -> Lease:
    """Raises Conflict if someone else still holds the lock after `wait` seconds."""
    if ttl < 1:
        raise ValueError("the TTL of a lock must be at least 1 second")
    waiter = Waiter(cluster, key, wait)
    while True:
        if wait <= 0 or await waiter.may_try():
            lease = Lease(cluster, key, ttl)
            try:
                await lease.take()
                return lease
            except Conflict:
                waiter.was_refused = True
        if waiter.end.has_passed():
            raise Conflict(f"someone else holds the lock {key!r}")


class NoWatch(Exception):
    """The nodes have no room for another watch."""


def _give_up_if_full(error: AspenError) -> None:
    if error.code == "too_many_watchers":
        raise NoWatch


async def _read(cluster: Cluster, key: str) -> Response:
    return await cluster.call("GET", key_path(key), may_queue=False)


class Waiter:
    """Waits until a lock is worth an attempt, which costs an entry in the Raft log.

    A node keeps a queue of the lock's waiters, and tells one of them at each release.
    If it is too old or too full for that, the waiter races with the others.
    """

    def __init__(self, cluster: Cluster, key: str, wait: float) -> None:
        self._cluster = cluster
        self._key = key
        self._began = now()
        self.end = Deadline(wait)
        self.was_refused = False

    async def may_try(self) -> bool:
        """Waits for some time, and says whether to make an attempt."""
        seconds = round(min(self.end.left(), POLL_SECONDS))
        try:
            if await self._ask_for_turn(seconds):
                return True
        except Unavailable:
            raise
        except (AspenError, NoWatch):  # The attempt reports the error if it matters.
            return not self.was_refused or await self._watch_for_vacancy()
        if seconds == 0:  # A node waits only for whole seconds.
            await self._cluster.sleep(self.end.left())
        # Before the caller gives up, because the node may be behind.
        return self.end.has_passed() and await self._is_vacant()

    async def _ask_for_turn(self, seconds: int) -> bool:
        query = {
            "key": self._key,
            "wait": seconds,
            "waited": int(1000 * (now() - self._began)),
            "refused": str(self.was_refused).lower(),
        }
        request = encode("GET", "/api/watch?" + urlencode(query))
        response = await self._cluster.send(
            request, wait=seconds, on_failure=_give_up_if_full
        )
        return bool(response.body["changes"])

    async def _is_vacant(self) -> bool:
        return "value" not in (await _read(self._cluster, self._key)).body

    async def _watch_for_vacancy(self) -> bool:
        read = await _read(self._cluster, self._key)
        if "value" not in read.body:
            return True
        cursor = Cursor(self._cluster, {"key": self._key}, read.index)
        try:
            while not self.end.has_passed():
                write = await cursor.poll(self.end.left(), _give_up_if_full)
                if write and write.changes[self._key] is None:
                    return True
        except (HistoryGone, NoWatch):
            # Without a watch, the reads are polls.
            await self._cluster.sleep(min(PAUSE, self.end.left()))
        return await self._is_vacant()
