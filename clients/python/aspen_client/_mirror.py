"""A local copy of a prefix, which a thread keeps up to date."""

from __future__ import annotations

import logging
import threading
from collections.abc import Iterator
from contextlib import AbstractContextManager

from ._cluster import Cluster
from ._errors import AspenError, HistoryGone
from ._listing import Snapshot, snapshot
from ._watch import POLL_SECONDS, Watch

# Seconds between attempts after an error.
RETRY_PAUSE = 1

log = logging.getLogger("aspen_client")


class Mirror(AbstractContextManager["Mirror"]):
    """A local copy of the keys with a prefix. It never shows half of a batch.

    In an outage, the mirror keeps its last keys, logs a warning and keeps trying.
    Iterating yields the current keys, and then the latest ones after each change.

    current: the latest keys. Reading this makes no request.
    error: why `current` may be out of date, or None while the mirror follows.
    """

    current: Snapshot
    error: AspenError | None

    def __init__(self, cluster: Cluster, prefix: str) -> None:
        self._cluster = cluster
        self._prefix = prefix
        self._changed = threading.Condition()
        self._closed = threading.Event()
        self.current = snapshot(cluster, prefix)
        self.error = None
        threading.Thread(target=self._follow, name="aspen-mirror", daemon=True).start()

    def wait_changed(self, seen: Snapshot, wait: float | None = None) -> bool:
        """Waits up to `wait` seconds, and says whether `current` is newer than `seen`."""
        with self._changed:
            self._changed.wait_for(
                lambda: self.current is not seen or self._closed.is_set(), wait
            )
            return self.current is not seen

    def __iter__(self) -> Iterator[Snapshot]:
        while not self._closed.is_set():
            seen = self.current
            yield seen
            self.wait_changed(seen)

    def close(self) -> None:
        """Stops following, and ends all iterations."""
        with self._changed:
            self._closed.set()
            self._changed.notify_all()

    def __exit__(self, *exception: object) -> None:
        self.close()

    def _follow(self) -> None:
        watch = self._watch()
        while not self._closed.is_set():
            try:
                try:
                    self._apply_next_writes(watch)
                except HistoryGone:
                    self._publish(snapshot(self._cluster, self._prefix))
                    watch = self._watch()
                self.error = None
            except AspenError as error:
                if self.error is None and not self._closed.is_set():
                    log.warning("cannot follow %r: %s", self._prefix, error)
                self.error = error
                self._closed.wait(RETRY_PAUSE)

    def _watch(self) -> Watch:
        return Watch(self._cluster, {"prefix": self._prefix}, self.current.index)

    def _apply_next_writes(self, watch: Watch) -> None:
        if writes := watch._fetch(0 if self.error else POLL_SECONDS):
            values = self.current._values.copy()
            for write in writes:
                write._apply_to(values)
            self._publish(Snapshot(values, writes[-1].index))

    def _publish(self, latest: Snapshot) -> None:
        with self._changed:
            if not self._closed.is_set():
                self.current = latest
                self._changed.notify_all()
