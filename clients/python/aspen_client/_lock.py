"""A lock: a key with a TTL, whose value is unique to one acquisition.

The key lives for at least its TTL from the moment when a write was first sent. The
holder counts from that moment on its own clock, so no hung request can delay the news
of a loss. A lock that was lost stays lost, even if a late renewal succeeds.
"""

from __future__ import annotations

import logging
import math
import os
import socket
import threading
import uuid
from contextlib import AbstractContextManager, suppress

from ._batch import Batch
from ._clock import Deadline, now
from ._cluster import PATIENCE, PAUSE, Cluster
from ._errors import AspenError, Conflict, HistoryGone, LockLost
from ._listing import key_path
from ._watch import POLL_SECONDS, Watch

# Fractions of the TTL. The last quarter is the holder's time to stop its work.
RENEW_AFTER = 0.2
LOST_AFTER = 0.75
# For one node, so that a hung node leaves time for the others.
NODE_PATIENCE = 0.1
# Seconds after which a waiter reads the clock again: a wait does not count a suspend.
CLOCK_CHECK = 1

log = logging.getLogger("aspen_client")


class Lock(AbstractContextManager["Lock"]):
    """A held lock, which renews itself until it is released or lost.

    Leaving its `with` block releases the lock, and raises `LockLost` if the lock was
    lost within the block.

    fencing_token: larger than that of every earlier holder.
    """

    key: str
    fencing_token: int

    def __init__(self, cluster: Cluster, key: str, ttl: int) -> None:
        """Raises Conflict if someone else holds the lock."""
        self.key = key
        self._cluster = cluster
        self._ttl = ttl
        self._holder = f"{socket.gethostname()} {os.getpid()} {uuid.uuid4()}"
        self._mutex = threading.RLock()
        self._ended = threading.Event()
        self._loss: str | None = None
        self._is_released = False

        deadline = cluster.deadline()
        self._sent_at = now()
        self.fencing_token = self._write(None, deadline)
        # After a slow response, too little is left of the TTL to begin any work.
        while self._seconds_until(LOST_AFTER / 2) <= 0:
            self._sent_at = now()
            self._write(self._holder, deadline)
        for work in (self._keep_renewing, self._watch_key):
            threading.Thread(target=work, name="aspen-lock", daemon=True).start()

    def is_held(self) -> bool:
        """Turns False at least a quarter of the TTL before the key can expire."""
        with self._mutex:
            if self._seconds_until(LOST_AFTER) <= 0:
                self._end("no renewal was acknowledged in time")
            return not self._ended.is_set()

    def wait_lost(self, wait: float | None = None) -> bool:
        """Waits up to `wait` seconds, and says whether the lock is lost or released."""
        end = Deadline(math.inf if wait is None else wait)
        while self.is_held():
            if end.has_passed():
                return False
            self._ended.wait(
                min(end.left(), self._seconds_until(LOST_AFTER), CLOCK_CHECK)
            )
        return True

    def commit(self, batch: Batch) -> int:
        """Like `Client.commit`, but only while the cluster sees this lock as held."""
        if not self.is_held():
            raise self._lost()
        # The caller must be free to stop its work when the lock is lost.
        seconds = min(self._cluster.timeout, self._seconds_until(LOST_AFTER))
        try:
            return self._commit(batch, Deadline(seconds))
        except Conflict as conflict:
            if conflict.key != self.key or conflict.current == self._holder:
                raise
            self._end_as_taken()
            raise self._lost() from conflict

    def release(self) -> bool:
        """Deletes the key if it is still this holder's, and says whether it did.

        If no node responds, this logs a warning, and the key expires by itself.
        """
        with self._mutex:
            if self._is_released:
                return False
            self._is_released = True
            if self.is_held():
                self._end(None)
        seconds = min(self._cluster.timeout, max(self._seconds_until(1), PATIENCE))
        try:
            self._commit(Batch().delete(self.key), Deadline(seconds))
        except Conflict:
            # Later than that, the key may have expired after the work had ended.
            if self._seconds_until(1) > 0:
                self._loss = self._loss or "its key was deleted or overwritten"
            return False
        except AspenError as error:
            log.warning("cannot release %r, so it has to expire: %s", self.key, error)
            return False
        return True

    def __exit__(self, kind: type[BaseException] | None, *details: object) -> None:
        self.release()
        if self._loss and kind is None:
            raise self._lost()

    def _seconds_until(self, fraction: float) -> float:
        return self._sent_at + fraction * self._ttl - now()

    def _end(self, loss: str | None) -> None:
        with self._mutex:
            if not self._ended.is_set():
                self._loss = loss
                self._ended.set()

    def _end_as_taken(self) -> None:
        self._end("its key has expired, or was deleted or overwritten")

    def _lost(self) -> LockLost:
        reason = self._loss or "it was released"
        return LockLost(f"the lock {self.key!r} is no longer held: {reason}")

    def _write(self, expect: str | None, deadline: Deadline) -> int:
        body = {"value": self._holder, "ttl": self._ttl, "expect": expect}
        patience = min(PATIENCE, NODE_PATIENCE * self._ttl)
        response = self._cluster.request(
            "PUT", key_path(self.key), body, deadline=deadline, patience=patience
        )
        return int(response.body["index"])

    def _commit(self, batch: Batch, deadline: Deadline) -> int:
        body = batch._body()
        # A conflict names the first condition that fails.
        body["expect"] = [{"key": self.key, "value": self._holder}, *body["expect"]]
        response = self._cluster.request("POST", "/api/kv", body, deadline=deadline)
        return int(response.body["index"])

    def _keep_renewing(self) -> None:
        while not self.wait_lost(self._seconds_until(RENEW_AFTER)):
            sent_at = now()
            try:
                self._write(self._holder, Deadline(self._seconds_until(LOST_AFTER)))
            except Conflict:
                self._end_as_taken()
            except AspenError as error:
                log.warning("cannot renew %r: %s", self.key, error)
                self._ended.wait(max(PAUSE, NODE_PATIENCE * self._ttl))
            else:
                with self._mutex:
                    if self.is_held():
                        self._sent_at = sent_at

    def _watch_key(self) -> None:
        """Notices a deleted or overwritten key sooner than the next renewal would."""
        after: int | None = self.fencing_token
        while self.is_held():
            try:
                watch = Watch(self._cluster, {"key": self.key}, after)
                while self.is_held():
                    write = watch.poll(POLL_SECONDS)
                    if write and write.changes[self.key] != self._holder:
                        self._end_as_taken()
            except AspenError:
                after = None
                self._ended.wait(RENEW_AFTER * self._ttl)


def acquire(cluster: Cluster, key: str, ttl: int, wait: float) -> Lock:
    """Raises Conflict if someone else still holds the lock after `wait` seconds."""
    if ttl < 1:
        raise ValueError("the TTL of a lock must be at least 1 second")
    end = Deadline(wait)
    while True:
        try:
            return Lock(cluster, key, ttl)
        except Conflict:
            if end.has_passed():
                raise
        with suppress(HistoryGone):
            _wait_for_vacancy(cluster, key, end)


def _wait_for_vacancy(cluster: Cluster, key: str, end: Deadline) -> None:
    read = cluster.request("GET", key_path(key))
    if "value" not in read.body:
        return
    watch = Watch(cluster, {"key": key}, read.index)
    while not end.has_passed():
        write = watch.poll(end.left())
        if write and write.changes[key] is None:
            return
