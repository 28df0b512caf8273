"""Reads one key, or all keys with a prefix."""

from collections import deque
from collections.abc import AsyncIterator, Iterator, Mapping
from urllib.parse import quote, urlencode

from ._cluster import PAUSE, Cluster, OnFailure, Response
from ._errors import HistoryGone
from ._watch import Cursor

# The most that a node allows.
PAGE_PAIRS = 1000
# Seconds between two requests to a node that has not applied the last page's index.
CATCH_UP_PAUSE = 0.02


class Snapshot(Mapping[str, str]):
    """The keys with a prefix, as they were at one moment: a read-only dictionary.

    index: the position of that moment in the Raft log. A watch can begin `after` it.
    """

    index: int
    # The client's count of interruptions when the keys were listed.
    _interruptions = 0

    def __init__(self, values: dict[str, str], index: int) -> None:
        self._values = values
        self.index = index

    def __getitem__(self, key: str) -> str:
        return self._values[key]

    def __iter__(self) -> Iterator[str]:
        return iter(sorted(self._values))

    def __len__(self) -> int:
        return len(self._values)

    def __repr__(self) -> str:
        return f"Snapshot({dict(self)!r}, index={self.index})"


def text(key: object) -> str:
    """In a URL, None would silently become the text "None"."""
    if not isinstance(key, str):
        raise TypeError(f"a key or a prefix must be a str, not {key!r}")
    return key


def key_path(key: str) -> str:
    if not text(key):
        raise ValueError("a key must not be empty")
    # Slashes are escaped too, so that no proxy resolves "a/../b" or "a//b".
    return "/api/kv/" + quote(key, safe="")


async def page(
    cluster: Cluster,
    prefix: str,
    after: str | None,
    on_failure: OnFailure | None = None,
    *,
    may_queue: bool = True,
) -> Response:
    query = {"prefix": text(prefix), "limit": PAGE_PAIRS}
    if after is not None:
        query["after"] = after
    target = "/api/kv?" + urlencode(query)
    return await cluster.call("GET", target, None, on_failure, may_queue=may_queue)


def pairs(page: Response) -> Iterator[tuple[str, str]]:
    return ((pair["key"], pair["value"]) for pair in page.body["pairs"])


class AsyncListing(AsyncIterator[tuple[str, str]]):
    """After a cancelled wait, a generator would end as if there were no more keys."""

    def __init__(self, cluster: Cluster, prefix: str) -> None:
        self._cluster = cluster
        self._prefix = prefix
        self._pending: deque[tuple[str, str]] = deque()
        self._after: str | None = None
        self._has_more = True

    async def __anext__(self) -> tuple[str, str]:
        while self._has_more and not self._pending:
            after = self._after
            response = await page(self._cluster, self._prefix, after)
            # Another task may have read this page meanwhile.
            if self._has_more and self._after == after:
                self._pending.extend(pairs(response))
                self._after = response.body["next"]
                self._has_more = self._after is not None
        if not self._pending:
            raise StopAsyncIteration
        return self._pending.popleft()

    async def aclose(self) -> None:
        self._has_more = False
        self._pending.clear()


async def snapshot(
    cluster: Cluster,
    prefix: str,
    on_failure: OnFailure | None = None,
    *,
    may_queue: bool = True,
) -> Snapshot:
    deadline = cluster.deadline()
    while True:
        try:
            return await _read_and_catch_up(cluster, prefix, on_failure, may_queue)
        except HistoryGone:
            if deadline.left() <= PAUSE:
                raise
        await cluster.sleep(PAUSE)


async def _read_and_catch_up(
    cluster: Cluster, prefix: str, on_failure: OnFailure | None, may_queue: bool
) -> Snapshot:
    """Each page is of its own moment. The writes in between bring all to the last."""
    values: dict[str, str] = {}
    indexes = []
    after = None
    while True:
        response = await page(cluster, prefix, after, on_failure, may_queue=may_queue)
        if after is None:
            interruptions = cluster.observed.interruptions
        values.update(pairs(response))
        indexes.append(response.index)
        if (after := response.body["next"]) is None:
            break
    cursor = Cursor(cluster, {"prefix": prefix}, min(indexes))
    deadline = cluster.deadline()
    while (reached := cursor.after) < max(indexes):
        for write in await cursor.fetch(0, deadline, on_failure):
            write._apply_to(values)
        if cursor.after == reached:
            await cluster.sleep(CATCH_UP_PAUSE)
    keys = Snapshot(values, reached)
    keys._interruptions = interruptions
    return keys
