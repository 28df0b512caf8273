"""A client for the Aspen key-value store.

    from aspen_client import Batch, Client

    client = Client("http://db1:8080,http://db2:8080,http://db3:8080")
    client.put("config/color", "green")
    print(client.get("config/color"))

    with client.mirror("config/") as mirror:  # a local copy that stays up to date
        print(mirror.current["config/color"])

    with client.lock("locks/report") as lock:
        lock.commit(Batch().put("report", "done"))  # only while the lock is held

`python3 -m pydoc aspen_client.Client` describes every call. `AsyncClient` is the same
for asyncio, and every error is an `AspenError`. Only the names below are public.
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
