"""Several changes that are written atomically."""

from __future__ import annotations

from ._json import checked_ttl


class Batch:
    """Puts and deletes that happen together, and only if all conditions hold.

    Each method returns the batch. Give it to `Client.commit` or `Lock.commit`.
    """

    def __init__(self) -> None:
        self._set: list[object] = []
        self._delete: list[object] = []
        self._expect: list[object] = []

    def put(self, key: str, value: str, *, ttl: int | None = None) -> Batch:
        """Sets a key. With `ttl`, the key expires after so many seconds."""
        self._set.append({"key": key, "value": value, "ttl": checked_ttl(ttl)})
        return self

    def delete(self, key: str) -> Batch:
        """Deletes a key, if it exists."""
        self._delete.append(key)
        return self

    def expect(self, key: str, value: str | None) -> Batch:
        """Requires a key to have this value. None requires that it does not exist."""
        self._expect.append({"key": key, "value": value})
        return self

    def _body(self) -> dict[str, list[object]]:
        return {"set": self._set, "delete": self._delete, "expect": self._expect}
