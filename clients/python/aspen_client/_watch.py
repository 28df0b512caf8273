"""Follows the changes of keys by long polls."""

from __future__ import annotations

import time
from collections import deque
from dataclasses import dataclass
from itertools import groupby
from urllib.parse import urlencode

from ._clock import Deadline
from ._cluster import Cluster
from ._errors import HistoryGone, Refused

# Seconds for which a node holds a poll. It is short, so that this client or a proxy
# soon notices a hung node.
POLL_SECONDS = 1


@dataclass(frozen=True)
class Write:
    """What one write, or one expiry, has done to the watched keys.

    index: the position in the Raft log. A watch can resume `after` it.
    changes: the new values. None means that the key was deleted or has expired.
    """

    index: int
    changes: dict[str, str | None]

    def _apply_to(self, values: dict[str, str]) -> None:
        for key, value in self.changes.items():
            if value is None:
                values.pop(key, None)
            else:
                values[key] = value


class Watch:
    """An endless iterator of writes, in order and each once. It is for one thread.

    After `Unavailable`, you can go on with the same watch, and miss nothing. After
    `HistoryGone`, you have to read the keys again, which a `Mirror` does for you.
    """

    def __init__(
        self, cluster: Cluster, keys: dict[str, str], after: int | None
    ) -> None:
        self._cluster = cluster
        self._keys = keys
        self._pending: deque[Write] = deque()
        self._after = 0 if after is None else after
        if after is None:
            # Fixes the start, so that no write after this call is missed.
            target = "/api/watch?" + urlencode({**keys, "wait": 0})
            self._after = cluster.request("GET", target).body["index"]

    def __iter__(self) -> Watch:
        return self

    def __next__(self) -> Write:
        while not self._pending:
            self._pending.extend(self._fetch(POLL_SECONDS))
        return self._pending.popleft()

    def poll(self, wait: float = 0) -> Write | None:
        """Returns the next write, or None if there is none within `wait` seconds."""
        end = Deadline(wait)
        while not self._pending:
            seconds = round(min(end.left(), POLL_SECONDS))
            if seconds == 0:
                time.sleep(end.left())  # A node waits only for whole seconds.
            self._pending.extend(self._fetch(seconds))
            if end.has_passed():
                break
        return self._pending.popleft() if self._pending else None

    def _fetch(self, wait: int, deadline: Deadline | None = None) -> list[Write]:
        query = urlencode({**self._keys, "after": self._after, "wait": wait})
        try:
            body = self._cluster.request(
                "GET", "/api/watch?" + query, deadline=deadline, wait=wait
            ).body
        except Refused as error:
            if error.code == "bad_request":  # The cluster has no such index.
                raise HistoryGone(*error.args) from error
            raise
        writes = [
            Write(index, {change["key"]: change["value"] for change in changes})
            for index, changes in groupby(body["changes"], lambda row: row["index"])
        ]
        self._after = body["index"]
        return writes
