"""The entry point of the library for blocking code."""

from __future__ import annotations

import math
import os
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager

from . import _keys
from ._batch import Batch
from ._blocking import BlockingCluster, run
from ._errors import Conflict
from ._keys import Expect
from ._listing import Listing, pairs, text
from ._lock import Lock, acquire
from ._mirror import Mirror
from ._settings import read_settings
from ._snapshot import Snapshot
from ._watch import Cursor, Watch


class Client(AbstractContextManager["Client"]):
    """A client of one cluster. Threads can share it, and it works after a fork.

    A request that fails on one node goes to the next, and a write is applied at most
    once. Failures raise a subclass of `AspenError`.

    Reads are linearizable. With `stale=True`, they return one node's data, however old
    it is, and need no quorum.
    """

    def __init__(
        self,
        endpoints: str | Iterable[str] | None = None,
        *,
        cacert: str | os.PathLike[str] | None = None,
        token: str | None = None,
        token_file: str | os.PathLike[str] | None = None,
        timeout: float = 30,
    ) -> None:
        """Makes no request. Invalid settings raise ValueError or OSError.

        endpoints: the URLs of the nodes. The default is $ASPENCTL_ENDPOINTS, or else
            127.0.0.1:8080.
        cacert: a PEM file with the CA to trust. The default is $ASPENCTL_CACERT, or
            else the system's CAs.
        token, token_file: the API token, or a file that holds it. The default is
            $ASPENCTL_TOKEN_FILE. The file is read again if a node refuses the token.
        timeout: seconds for each request, with all its retries.
        """
        settings = read_settings(endpoints, cacert, token, token_file, timeout)
        self._cluster = BlockingCluster(settings)

    def close(self) -> None:
        """Closes the idle connections. Locks and mirrors are not affected."""
        self._cluster.close()

    def __exit__(self, *exception: object) -> None:
        self.close()

    def get(self, key: str, *, stale: bool = False) -> str | None:
        """Returns the value, or None if the key does not exist."""
        return run(_keys.get(self._cluster, key, stale))

    def put(
        self,
        key: str,
        value: str,
        *,
        ttl: int | None = None,
        expect: str | Expect | None = Expect.ANYTHING,
    ) -> int:
        """Sets a key, and returns the index of the write.

        With `ttl`, the key expires after so many seconds; without, it is permanent.
        With `expect`, the key must have that value, or else `Conflict` is raised.
        `expect=None` requires that the key does not exist.
        """
        return run(_keys.put(self._cluster, key, value, ttl, expect))

    def delete(
        self, key: str, *, expect: str | Expect | None = Expect.ANYTHING
    ) -> bool:
        """Deletes a key, and says whether it existed. `expect` is as for `put`."""
        return run(_keys.delete(self._cluster, key, expect))

    def commit(self, batch: Batch) -> int:
        """Writes a batch and returns its index, or raises `Conflict`."""
        return run(_keys.commit(self._cluster, batch))

    def update(self, key: str, change: Callable[[str | None], str]) -> str:
        """Replaces a value with `change(value)` atomically, and returns the new one.

        `change` gets None for a missing key, and is called again if another write came
        first. If that goes on until the time limit, `Conflict` is raised. A key with a
        TTL gets the same TTL again.
        """
        return run(_keys.update(self._cluster, key, change))

    def count(self, prefix: str = "") -> int:
        """Returns the number of keys with this prefix."""
        return run(_keys.count(self._cluster, prefix))

    def list(
        self, prefix: str = "", *, stale: bool = False
    ) -> Iterator[tuple[str, str]]:
        """Yields keys and values in order, reading one page at a time.

        The pages are of different moments. Use `snapshot` if keys belong together.
        """
        listing = Listing(self._cluster, prefix, stale)
        after = None
        while True:
            response = run(listing.page(after))
            yield from pairs(response)
            if (after := response.body["next"]) is None:
                return

    def snapshot(self, prefix: str = "", *, stale: bool = False) -> Snapshot:
        """Returns all keys with this prefix, as they were at one moment."""
        return run(Listing(self._cluster, prefix, stale).snapshot())

    def watch(self, prefix: str = "", *, after: int | None = None) -> Watch:
        """Follows the keys with this prefix, from the index `after` or from now on."""
        return Watch(run(Cursor.open(self._cluster, {"prefix": text(prefix)}, after)))

    def watch_key(self, key: str, *, after: int | None = None) -> Watch:
        """Like `watch`, for a single key."""
        return Watch(run(Cursor.open(self._cluster, {"key": text(key)}, after)))

    def mirror(self, prefix: str = "", *, stale: bool = False) -> Mirror:
        """Reads the keys with this prefix, and keeps that copy up to date.

        With `stale=True`, the mirror begins with one node's data, and catches up as soon
        as the cluster has a quorum.
        """
        listing = Listing(self._cluster, prefix, stale)
        return Mirror(listing, run(listing.snapshot()))

    def lock(self, key: str, *, ttl: int = 15) -> Lock:
        """Acquires a lock, waiting for as long as someone else holds it.

        `ttl` is how many seconds the others wait after a holder has crashed. A lock is
        not re-entrant: a second call for the same key waits like anyone else.
        """
        return Lock(run(acquire(self._cluster, key, ttl, math.inf)))

    def try_lock(self, key: str, *, ttl: int = 15, wait: float = 0) -> Lock | None:
        """Like `lock`, but returns None if the lock is not free in `wait` seconds."""
        try:
            return Lock(run(acquire(self._cluster, key, ttl, wait)))
        except Conflict:
            return None
