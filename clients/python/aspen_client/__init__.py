"""A client for the Aspen key-value store. Begin with `Client`.

Only the names below are public.
"""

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
from ._lock import Lock
from ._mirror import Mirror
from ._watch import Watch, Write

__all__ = [
    "AspenError",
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
