"""Follows the changes of keys by long polls.

A node whose disk is put back uses its indexes again, for other writes. So each poll
names the run of the node that has reported its index, and a single node checks that its
data continues from there. Members cannot check that. So after an interruption, a cursor
also asks once more for its last write, and for what has followed it.
"""

from __future__ import annotations

from collections import deque
from contextlib import suppress
from dataclasses import dataclass
from itertools import groupby
from urllib.parse import urlencode

from ._blocking import run
from ._clock import Deadline
from ._cluster import Cluster, OnFailure, Response, encode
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


def _digest(writes: list[Write]) -> int:
    return hash(tuple((write.index, *write.changes.items()) for write in writes))


class Cursor:
    """A position in the history. It advances only with a complete response."""

    def __init__(self, cluster: Cluster, keys: dict[str, str], after: int) -> None:
        self._cluster = cluster
        self._keys = keys
        self._pending: deque[Write] = deque()
        # An index, and the digest of the writes that were fetched after it: at most one.
        self._recheck = after, _digest([])
        self._interruptions = cluster.observed.interruptions
        # Set once the cluster's data was found to be replaced. New writes can hide that.
        self._replaced: str | None = None
        self.after = after
        self._run: str | None = None

    @classmethod
    async def open(
        cls, cluster: Cluster, keys: dict[str, str], after: int | None
    ) -> Cursor:
        if after is not None:
            return cls(cluster, keys, after)
        # Fixes the start, so that no write after this call is missed.
        target = "/api/watch?" + urlencode({**keys, "wait": 0})
        response = await cluster.call("GET", target, may_queue=False)
        cursor = cls(cluster, keys, response.body["index"])
        cursor._run = response.run
        return cursor

    async def next(self) -> Write:
        while not self._pending:
            self._pending.extend(await self.fetch(POLL_SECONDS))
        return self._pending.popleft()

    async def poll(
        self, wait: float, on_failure: OnFailure | None = None
    ) -> Write | None:
        end = Deadline(wait)
        while not self._pending:
            seconds = round(min(end.left(), POLL_SECONDS))
            if seconds == 0:  # A node waits only for whole seconds.
                await self._cluster.sleep(end.left())
            self._pending.extend(await self.fetch(seconds, on_failure=on_failure))
            if end.has_passed():
                break
        return self._pending.popleft() if self._pending else None

    async def fetch(
        self,
        wait: int,
        deadline: Deadline | None = None,
        on_failure: OnFailure | None = None,
    ) -> list[Write]:
        if self._replaced:
            raise HistoryGone(self._replaced)
        after, (earlier, digest) = self.after, self._recheck
        response = await self._ask(after, wait, deadline, on_failure)
        writes = _writes_in(response)
        interruptions = self._cluster.observed.interruptions
        if interruptions != self._interruptions and earlier < after:
            # A node that lacks the history, or is behind, proves nothing.
            with suppress(HistoryGone):
                second = await self._ask(earlier, 0, deadline, on_failure)
                again = [write for write in _writes_in(second) if write.index <= after]
                if second.body["index"] > earlier and _digest(again) != digest:
                    self._replaced = "the node has gone back to older data"
        if self._replaced:
            raise HistoryGone(self._replaced)
        if self.after != after:  # Another task has fetched these writes meanwhile.
            return []
        self.after, self._run = response.body["index"], response.run
        self._interruptions = interruptions
        if writes:
            self._recheck = writes[-1].index - 1, _digest(writes[-1:])
        return writes

    async def _ask(
        self,
        after: int,
        wait: int,
        deadline: Deadline | None,
        on_failure: OnFailure | None,
    ) -> Response:
        query = urlencode({**self._keys, "after": after, "wait": wait})
        request = encode("GET", "/api/watch?" + query)
        if self._run:
            request.headers["Aspen-Run"] = self._run
        try:
            return await self._cluster.send(
                request, deadline=deadline, wait=wait, on_failure=on_failure
            )
        except Refused as error:
            if error.code == "bad_request":  # The cluster has no such index.
                self._replaced = error.args[0]
                raise HistoryGone(*error.args) from error
            raise


def _writes_in(response: Response) -> list[Write]:
    return [
        Write(index, {change["key"]: change["value"] for change in changes})
        for index, changes in groupby(response.body["changes"], lambda it: it["index"])
    ]


class Watch:
    """An endless iterator of writes, in order and each once. It is for one thread.

    After `Unavailable`, you can go on with the same watch, and miss nothing. After
    `HistoryGone`, you have to read the keys again, which a `Mirror` does for you.
    """

    def __init__(self, cursor: Cursor) -> None:
        self._cursor = cursor

    def __iter__(self) -> Watch:
        return self

    def __next__(self) -> Write:
        return run(self._cursor.next())

    def poll(self, wait: float = 0) -> Write | None:
        """Returns the next write, or None if there is none within `wait` seconds."""
        return run(self._cursor.poll(wait))


class AsyncWatch:
    """A `Watch` for asyncio. After a cancelled wait, it goes on and misses nothing."""

    def __init__(self, cursor: Cursor) -> None:
        self._cursor = cursor

    def __aiter__(self) -> AsyncWatch:
        return self

    async def __anext__(self) -> Write:
        return await self._cursor.next()

    async def poll(self, wait: float = 0) -> Write | None:
        """Returns the next write, or None if there is none within `wait` seconds."""
        return await self._cursor.poll(wait)
