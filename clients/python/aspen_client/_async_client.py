"""The entry point of the library for asyncio."""

from __future__ import annotations

import math
import os
from collections.abc import AsyncIterator, Callable, Coroutine, Generator, Iterable
from contextlib import AbstractAsyncContextManager
from functools import partial
from typing import Any, TypeVar

from . import _keys
from ._batch import Batch
from ._errors import Conflict
from ._keys import Expect
from ._listing import AsyncListing, Listing, text
from ._lock import AsyncLock, acquire
from ._mirror import AsyncMirror
from ._settings import read_settings
from ._snapshot import Snapshot
from ._watch import AsyncWatch, Cursor, Write

T = TypeVar("T")
Context = TypeVar("Context", AsyncLock, AsyncMirror)


class AsyncClient(AbstractAsyncContextManager["AsyncClient"]):
    """A `Client` for asyncio, with the same arguments, methods and errors.

    It needs the extra `aspen-client[async]`. Tasks can share a client. Every call can
    be cancelled; a write that is cancelled may still be applied.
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
        """Makes no request, and needs no event loop yet."""
        try:
            from ._asyncio import AsyncCluster
        except ModuleNotFoundError as error:
            advice = "install aspen-client with its extra: aspen-client[async]"
            raise ImportError(f"AsyncClient needs {error.name}; {advice}") from error
        settings = read_settings(endpoints, cacert, token, token_file, timeout)
        self._cluster = AsyncCluster(settings)

    async def close(self) -> None:
        """Closes the idle connections. Locks and mirrors are not affected.

        If tasks that hold locks have been cancelled, this waits up to 4 seconds until
        they have released them.
        """
        await self._cluster.close()

    async def __aexit__(self, *exception: object) -> None:
        await self.close()

    async def get(self, key: str, *, stale: bool = False) -> str | None:
        """Returns the value, or None if the key does not exist."""
        return await _keys.get(self._cluster, key, stale)

    async def put(
        self,
        key: str,
        value: str,
        *,
        ttl: int | None = None,
        expect: str | Expect | None = Expect.ANYTHING,
    ) -> int:
        """Sets a key, and returns the index of the write. See `Client.put`."""
        return await _keys.put(self._cluster, key, value, ttl, expect)

    async def delete(
        self, key: str, *, expect: str | Expect | None = Expect.ANYTHING
    ) -> bool:
        """Deletes a key, and says whether it existed. `expect` is as for `put`."""
        return await _keys.delete(self._cluster, key, expect)

    async def commit(self, batch: Batch) -> int:
        """Writes a batch and returns its index, or raises `Conflict`."""
        return await _keys.commit(self._cluster, batch)

    async def update(self, key: str, change: Callable[[str | None], str]) -> str:
        """Replaces a value with `change(value)` atomically. See `Client.update`."""
        return await _keys.update(self._cluster, key, change)

    async def count(self, prefix: str = "") -> int:
        """Returns the number of keys with this prefix."""
        return await _keys.count(self._cluster, prefix)

    def list(
        self, prefix: str = "", *, stale: bool = False
    ) -> AsyncIterator[tuple[str, str]]:
        """Yields keys and values in order, for `async for`. See `Client.list`."""
        return AsyncListing(Listing(self._cluster, prefix, stale))

    async def snapshot(self, prefix: str = "", *, stale: bool = False) -> Snapshot:
        """Returns all keys with this prefix, as they were at one moment."""
        return await Listing(self._cluster, prefix, stale).snapshot()

    def watch(self, prefix: str = "", *, after: int | None = None) -> PendingWatch:
        """Follows the keys with this prefix, from the index `after` or from now on.

        Await the result for an `AsyncWatch`, or use it in `async for`. "Now" is the
        moment of that await, or of the first iteration.
        """
        return PendingWatch(partial(self._watch, {"prefix": text(prefix)}, after))

    def watch_key(self, key: str, *, after: int | None = None) -> PendingWatch:
        """Like `watch`, for a single key."""
        return PendingWatch(partial(self._watch, {"key": text(key)}, after))

    async def _watch(self, keys: dict[str, str], after: int | None) -> AsyncWatch:
        return AsyncWatch(await Cursor.open(self._cluster, keys, after))

    def mirror(
        self, prefix: str = "", *, stale: bool = False
    ) -> PendingContext[AsyncMirror]:
        """Reads the keys with this prefix, and keeps that copy up to date.

        Use the result in `async with`, or await it for an `AsyncMirror`.
        """
        listing = Listing(self._cluster, prefix, stale, may_queue=False)
        return PendingContext(self._mirror(listing))

    async def _mirror(self, listing: Listing) -> AsyncMirror:
        return AsyncMirror(listing, await listing.snapshot())

    def lock(self, key: str, *, ttl: int = 15) -> PendingContext[AsyncLock]:
        """Acquires a lock, waiting for as long as someone else holds it.

        Use the result in `async with`, or await it for an `AsyncLock`. If the wait is
        cancelled, a key that it has written is deleted again.
        """
        return PendingContext(self._lock(key, ttl, math.inf))

    async def try_lock(
        self, key: str, *, ttl: int = 15, wait: float = 0
    ) -> AsyncLock | None:
        """Like `lock`, but returns None if the lock is not free in `wait` seconds."""
        try:
            return await self._lock(key, ttl, wait)
        except Conflict:
            return None

    async def _lock(self, key: str, ttl: int, wait: float) -> AsyncLock:
        lease = await acquire(self._cluster, key, ttl, wait)
        return AsyncLock(lease, self._cluster)


class Pending(Coroutine[Any, Any, T]):
    """A coroutine that can have more methods. `asyncio.create_task` accepts it."""

    def __init__(self, coroutine: Coroutine[Any, Any, T]) -> None:
        self._coroutine = coroutine

    def __await__(self) -> Generator[Any, None, T]:
        return self._coroutine.__await__()

    def send(self, value: Any) -> Any:
        return self._coroutine.send(value)

    def throw(self, *exception: Any) -> Any:
        return self._coroutine.throw(*exception)

    def close(self) -> None:
        self._coroutine.close()


class PendingContext(Pending[Context]):
    async def __aenter__(self) -> Context:
        self._context: Context = await self._coroutine
        return self._context

    async def __aexit__(
        self, kind: type[BaseException] | None, *details: object
    ) -> None:
        await self._context.__aexit__(kind, *details)


class PendingWatch(Pending[AsyncWatch]):
    """After a cancelled wait, a generator would end, so this is the iterator itself."""

    def __init__(self, start: Callable[[], Coroutine[Any, Any, AsyncWatch]]) -> None:
        super().__init__(start())
        self._start = start
        self._watch: AsyncWatch | None = None

    def __aiter__(self) -> PendingWatch:
        return self

    async def __anext__(self) -> Write:
        if self._watch is None:
            self.close()  # That coroutine could not run again after a cancellation.
            watch = await self._start()
            self._watch = self._watch or watch
        return await anext(self._watch)

    async def aclose(self) -> None:
        self.close()
