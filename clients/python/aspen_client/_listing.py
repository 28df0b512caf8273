"""Reads one key, or all keys with a prefix."""

import time
from collections.abc import Iterator, Mapping
from urllib.parse import quote, urlencode

from ._cluster import Cluster, Response
from ._errors import HistoryGone
from ._watch import Watch

# The most that a node allows.
PAGE_PAIRS = 1000
# Seconds between two requests to a node that has not applied the last page's index.
CATCH_UP_PAUSE = 0.02


class Snapshot(Mapping[str, str]):
    """The keys with a prefix, as they were at one moment: a read-only dictionary.

    index: the position of that moment in the Raft log. A watch can begin `after` it.
    """

    index: int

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


def key_path(key: str) -> str:
    if not key:
        raise ValueError("a key must not be empty")
    # Slashes are escaped too, so that no proxy resolves "a/../b" or "a//b".
    return "/api/kv/" + quote(key, safe="")


def pages(cluster: Cluster, prefix: str) -> Iterator[Response]:
    query = {"prefix": prefix, "limit": PAGE_PAIRS}
    while True:
        page = cluster.request("GET", "/api/kv?" + urlencode(query))
        yield page
        if page.body["next"] is None:
            return
        query["after"] = page.body["next"]


def pairs(page: Response) -> Iterator[tuple[str, str]]:
    return ((pair["key"], pair["value"]) for pair in page.body["pairs"])


def snapshot(cluster: Cluster, prefix: str) -> Snapshot:
    deadline = cluster.deadline()
    while True:
        try:
            return _read_and_catch_up(cluster, prefix)
        except HistoryGone:
            if deadline.has_passed():
                raise


def _read_and_catch_up(cluster: Cluster, prefix: str) -> Snapshot:
    """Each page is of its own moment. The writes in between bring all to the last."""
    values: dict[str, str] = {}
    indexes = []
    for page in pages(cluster, prefix):
        values.update(pairs(page))
        indexes.append(page.index)
    watch = Watch(cluster, {"prefix": prefix}, min(indexes))
    deadline = cluster.deadline()
    while (reached := watch._after) < max(indexes):
        for write in watch._fetch(0, deadline):
            write._apply_to(values)
        if watch._after == reached:
            time.sleep(CATCH_UP_PAUSE)
    return Snapshot(values, reached)
