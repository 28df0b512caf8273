"""Reads one key, or all keys with a prefix."""

from collections import deque
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass
from operator import itemgetter
from urllib.parse import quote, urlencode

from ._clock import Deadline
from ._cluster import PAUSE, STALE, Cluster, OnFailure, Response, give_up
from ._errors import AspenError, HistoryGone, Unavailable
from ._snapshot import Snapshot
from ._watch import Cursor

# The most that a node allows.
PAGE_PAIRS = 1000
# How often a load balancer is asked for a certain node, of at most ten.
TRIES_FOR_RUN = 100
# Seconds between two requests to a node that has not applied the last page's index.
CATCH_UP_PAUSE = 0.02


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


@dataclass(frozen=True)
class Listing:
    """Which keys to read, and how. The last two fields are for `Cluster.call`."""

    cluster: Cluster
    prefix: str
    stale: bool = False
    on_failure: OnFailure | None = None
    may_queue: bool = True

    async def page(self, after: str | None) -> Response:
        query = {"prefix": text(self.prefix), "limit": PAGE_PAIRS}
        if after is not None:
            query["after"] = after
        target = "/api/kv?" + urlencode(query) + (f"&{STALE}" if self.stale else "")
        return await self.cluster.call(
            "GET", target, None, self.on_failure, may_queue=self.may_queue
        )

    async def snapshot(self) -> Snapshot:
        """Each page is of its own moment. The writes in between bring all to the last.

        Without a quorum, a node may refuse to tell these writes. But then no node gets
        new ones, so the pages of the next try are of one moment if one node serves all.
        """
        deadline = self.cluster.deadline()
        while True:
            values, indexes, interruptions = await self._read_pages()
            try:
                keys = Snapshot(values, await self._catch_up(values, indexes))
            except AspenError as error:
                lacks_quorum = self.stale and isinstance(error, Unavailable)
                may_pass = lacks_quorum or isinstance(error, HistoryGone)
                if not may_pass or deadline.left() <= PAUSE:
                    raise
            else:
                keys._interruptions = interruptions
                return keys
            await self.cluster.sleep(PAUSE)

    async def _read_pages(self) -> tuple[dict[str, str], list[int], int]:
        response = await self.page(None)
        interruptions = self.cluster.observed.interruptions
        values, indexes = dict(pairs(response)), [response.index]
        while (after := response.body["next"]) is not None:
            # The other nodes behind a load balancer may be far ahead or behind.
            run = response.run
            for _ in range(TRIES_FOR_RUN if self.stale else 1):
                response = await self.page(after)
                if response.run == run:
                    break
            values.update(pairs(response))
            indexes.append(response.index)
        return values, indexes, interruptions

    async def _catch_up(self, values: dict[str, str], indexes: list[int]) -> int:
        """Applies writes to `values`, and returns the index that it has reached."""
        cursor = Cursor(self.cluster, {"prefix": self.prefix}, min(indexes))
        deadline, on_failure = self.cluster.deadline(), self.on_failure
        if self.stale:  # Leaves time for the next try.
            deadline, on_failure = Deadline(self.cluster.timeout / 2), give_up
        while (reached := cursor.after) < max(indexes):
            for write in await cursor.fetch(0, deadline, on_failure):
                write._apply_to(values)
            if cursor.after == reached:
                await self.cluster.sleep(CATCH_UP_PAUSE)
        return reached


def pairs(page: Response) -> Iterator[tuple[str, str]]:
    return map(itemgetter("key", "value"), page.body["pairs"])


class AsyncListing(AsyncIterator[tuple[str, str]]):
    """After a cancelled wait, a generator would end as if there were no more keys."""

    def __init__(self, listing: Listing) -> None:
        self._listing = listing
        self._pending: deque[tuple[str, str]] = deque()
        self._after: str | None = None
        self._has_more = True

    async def __anext__(self) -> tuple[str, str]:
        while self._has_more and not self._pending:
            after = self._after
            response = await self._listing.page(after)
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
