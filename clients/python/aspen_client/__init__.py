"""A client for the Aspen key-value store.

    from aspen_client import Batch, Client

    client = Client("http://db1:8080,http://db2:8080,http://db3:8080")
    client.put("config/color", "green")
    print(client.get("config/color"))

    with client.mirror("config/") as mirror:  # a local copy that stays up to date
        print(mirror.current["config/color"])

    with client.lock("locks/report") as lock:
        lock.commit(Batch().put("report", "done"))  # only while the lock is held

`Client(endpoints=None, *, cacert=None, token=None, token_file=None, timeout=30)` has
these methods, and `python3 -m pydoc aspen_client.Client` has their details:

    get(key, *, stale)               the value, or None
    put(key, value, *, ttl, expect)  sets a key, and returns the index of the write
    delete(key, *, expect)           deletes a key, and says whether it existed
    commit(batch)                    writes a `Batch` atomically
    update(key, change)              replaces a value with `change(value)` atomically
    count(prefix)                    the number of keys
    list(prefix, *, stale)           yields keys and values, a page at a time
    snapshot(prefix, *, stale)       the keys and values of one moment
    watch(prefix, *, after)          yields each write once and in order
    watch_key(key, *, after)         the same for one key
    mirror(prefix, *, stale)         a local copy that stays up to date
    lock(key, *, ttl)                waits for a lock, and keeps renewing it
    try_lock(key, *, ttl, wait)      the same, or None if the lock is not free in time
    close()                          closes the idle connections

`AsyncClient` is the same for asyncio, and every error is an `AspenError`. Only the
names below are public.
"""

from ._async_client import AsyncClient
from ._batch import Batch
from ._client import Client
from ._errors import (
    AspenError,
    Conflict,
    Denied,
    HistoryGone,
    LockLost,
    Refused,
    Unavailable,
)
from ._lock import AsyncLock, Lock
from ._mirror import AsyncMirror, Mirror
from ._snapshot import Snapshot
from ._watch import AsyncWatch, Watch, Write

__all__ = [
    "AspenError",
    "AsyncClient",
    "AsyncLock",
    "AsyncMirror",
    "AsyncWatch",
    "Batch",
    "Client",
    "Conflict",
    "Denied",
    "HistoryGone",
    "Lock",
    "LockLost",
    "Mirror",
    "Refused",
    "Snapshot",
    "Unavailable",
    "Watch",
    "Write",
]
