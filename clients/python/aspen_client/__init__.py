"""A client for the Aspen key-value store. Begin with `Client` or `AsyncClient`.

Only the names below are public.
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
from ._listing import Snapshot
from ._lock import AsyncLock, Lock
from ._mirror import AsyncMirror, Mirror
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
