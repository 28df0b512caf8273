"""The keys of one moment.

A mirror makes a new snapshot for each change, while readers in any thread keep the
earlier ones. So nothing that a snapshot holds is ever changed. Successive snapshots
share one large dictionary, and each has a small one with the changes since then.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping

from ._watch import Write


class Snapshot(Mapping[str, str]):
    """The keys with a prefix, as they were at one moment: a read-only dictionary.

    index: the position of that moment in the Raft log. A watch can begin `after` it.
    """

    index: int
    # The client's count of interruptions when the keys were listed.
    _interruptions = 0

    def __init__(self, values: dict[str, str], index: int) -> None:
        self._shared = values
        self._changes: dict[str, str | None] = {}
        self._length = len(values)
        self.index = index

    def __getitem__(self, key: str) -> str:
        value = self._changes[key] if key in self._changes else self._shared[key]
        if value is None:
            raise KeyError(key)
        return value

    def __iter__(self) -> Iterator[str]:
        return iter(sorted(self._as_dict()))

    def __len__(self) -> int:
        return self._length

    def __repr__(self) -> str:
        return f"Snapshot({dict(self)!r}, index={self.index})"

    def _as_dict(self) -> dict[str, str]:
        """The caller must not change the result."""
        if not self._changes:
            return self._shared
        values = self._shared.copy()
        Write(self.index, self._changes)._apply_to(values)
        return values

    def _after(self, writes: list[Write]) -> Snapshot:
        new = Snapshot(self._shared, writes[-1].index)
        new._changes, new._length = self._changes.copy(), self._length
        for write in writes:
            for key, value in write.changes.items():
                new._length += (value is not None) - (key in new)
                new._changes[key] = value
        # At this size, copying the changes each time costs about as much as merging them.
        if len(new._changes) > 2 * math.isqrt(new._length):
            return Snapshot(new._as_dict(), new.index)
        return new
