"""The errors of the library."""

# Enough for a node's longest message.
MAX_QUOTED_CHARS = 800


def shorten(text: str) -> str:
    """The part of an input that an error may quote."""
    return text if len(text) <= MAX_QUOTED_CHARS else text[:MAX_QUOTED_CHARS] + "..."


class AspenError(Exception):
    """The base of all errors that a request can end with.

    may_have_happened: whether the write may have been applied, or may still be. False
        for a read.
    status: the HTTP status, if there was a response.
    code: the API's error code, such as "disk_full", if the response had one.
    """

    may_have_happened: bool = False
    status: int | None = None
    code: str | None = None

    def __str__(self) -> str:
        doubt = "; the write may have happened" if self.may_have_happened else ""
        return super().__str__() + doubt


class Unavailable(AspenError):
    """No node served the request within the time limit."""


class Denied(AspenError):
    """The token is missing or unknown, or it does not permit the request."""


class Refused(AspenError):
    """A retry would not help, as with a key that is too long, or a full disk."""


class Conflict(AspenError):
    """A condition failed, so nothing was written.

    key: the first key that was not as expected.
    current: the value of that key, or None if the key does not exist.
    """

    key: str = ""
    current: str | None = None


class HistoryGone(AspenError):
    """No node has the changes that a watch needs. Read the keys again."""


class LockLost(AspenError):
    """The lock is no longer held."""
