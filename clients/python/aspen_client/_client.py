"""The entry point of the library."""

from __future__ import annotations

import enum
import math
import os
import random
import ssl
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager
from pathlib import Path
from urllib.parse import urlencode

from ._batch import Batch
from ._cluster import Cluster
from ._endpoint import Endpoint
from ._errors import Conflict
from ._listing import Snapshot, key_path, pages, pairs, snapshot
from ._lock import Lock, acquire
from ._mirror import Mirror
from ._settings import Token, parse_endpoints
from ._watch import Watch

# Seconds. After a conflict, `update` pauses for a random part of a doubling limit.
FIRST_BACKOFF = 0.005
MAX_BACKOFF = 0.2


class Expect(enum.Enum):
    """No condition. None is not free for that, since `get` returns it for no key."""

    ANYTHING = enum.auto()


class Client(AbstractContextManager["Client"]):
    """A client of one cluster. Threads can share it.

    Reads are linearizable. A request that fails on one node goes to the next, and a
    write is applied at most once. Failures raise a subclass of `AspenError`.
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
        if token is not None and token_file is not None:
            raise ValueError("give either token or token_file, not both")
        if not 0 < timeout < math.inf:
            raise ValueError("the timeout must be a positive number of seconds")
        if endpoints is None:
            endpoints = os.environ.get("ASPENCTL_ENDPOINTS", "").strip() or "127.0.0.1"
        cacert = cacert or os.environ.get("ASPENCTL_CACERT") or None
        token_file = token_file or os.environ.get("ASPENCTL_TOKEN_FILE")
        bearer = None
        if token is not None:
            bearer = Token(token)
        elif token_file:
            bearer = Token(Path(token_file).absolute())
        urls = parse_endpoints(endpoints, has_ca=bool(cacert), has_token=bool(bearer))
        tls = None
        if any(url.scheme == "https" for url in urls):
            try:
                tls = ssl.create_default_context(cafile=cacert)
            except OSError as error:
                raise OSError(f"cannot read the CA in {cacert}: {error}") from error
        self._cluster = Cluster([Endpoint(url, tls) for url in urls], bearer, timeout)

    def close(self) -> None:
        """Closes the idle connections. Locks and mirrors are not affected."""
        for endpoint in self._cluster.endpoints:
            endpoint.close()

    def __exit__(self, *exception: object) -> None:
        self.close()

    def get(self, key: str) -> str | None:
        """Returns the value, or None if the key does not exist."""
        return self._cluster.request("GET", key_path(_text(key))).body.get("value")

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
        body = {"value": value, "ttl": ttl}
        if expect is not Expect.ANYTHING:
            body["expect"] = expect
        return int(
            self._cluster.request("PUT", key_path(_text(key)), body).body["index"]
        )

    def delete(
        self, key: str, *, expect: str | Expect | None = Expect.ANYTHING
    ) -> bool:
        """Deletes a key, and says whether it existed. `expect` is as for `put`."""
        if expect is Expect.ANYTHING:
            return "index" in self._cluster.request("DELETE", key_path(_text(key))).body
        self.commit(Batch().expect(key, expect).delete(key))
        return expect is not None

    def commit(self, batch: Batch) -> int:
        """Writes a batch and returns its index, or raises `Conflict`."""
        response = self._cluster.request("POST", "/api/kv", batch._body())
        return int(response.body["index"])

    def update(self, key: str, change: Callable[[str | None], str]) -> str:
        """Replaces a value with `change(value)` atomically, and returns the new one.

        `change` gets None for a missing key, and is called again if another write came
        first. If that goes on until the time limit, `Conflict` is raised. A key with a
        TTL gets the same TTL again.
        """
        deadline = self._cluster.deadline()
        backoff = FIRST_BACKOFF
        while True:
            old = self._cluster.request("GET", key_path(_text(key))).body
            new = change(old.get("value"))
            try:
                self.put(key, new, ttl=old.get("ttl"), expect=old.get("value"))
                return new
            except Conflict:
                if deadline.has_passed():
                    raise
            time.sleep(random.uniform(0, backoff))
            backoff = min(2 * backoff, MAX_BACKOFF)

    def count(self, prefix: str = "") -> int:
        """Returns the number of keys with this prefix."""
        target = "/api/count?" + urlencode({"prefix": _text(prefix)})
        return int(self._cluster.request("GET", target).body["count"])

    def list(self, prefix: str = "") -> Iterator[tuple[str, str]]:
        """Yields keys and values in order, reading one page at a time.

        The pages are of different moments. Use `snapshot` if keys belong together.
        """
        for page in pages(self._cluster, _text(prefix)):
            yield from pairs(page)

    def snapshot(self, prefix: str = "") -> Snapshot:
        """Returns all keys with this prefix, as they were at one moment."""
        return snapshot(self._cluster, _text(prefix))

    def watch(self, prefix: str = "", *, after: int | None = None) -> Watch:
        """Follows the keys with this prefix, from the index `after` or from now on."""
        return Watch(self._cluster, {"prefix": _text(prefix)}, after)

    def watch_key(self, key: str, *, after: int | None = None) -> Watch:
        """Like `watch`, for a single key."""
        return Watch(self._cluster, {"key": _text(key)}, after)

    def mirror(self, prefix: str = "") -> Mirror:
        """Reads the keys with this prefix, and keeps that copy up to date."""
        return Mirror(self._cluster, _text(prefix))

    def lock(self, key: str, *, ttl: int = 15) -> Lock:
        """Acquires a lock, waiting for as long as someone else holds it.

        `ttl` is how many seconds the others wait after a holder has crashed.
        """
        return acquire(self._cluster, key, ttl, math.inf)

    def try_lock(self, key: str, *, ttl: int = 15, wait: float = 0) -> Lock | None:
        """Like `lock`, but returns None if the lock is not free in `wait` seconds."""
        try:
            return acquire(self._cluster, key, ttl, wait)
        except Conflict:
            return None


def _text(key: object) -> str:
    """In a URL, None would silently become the text "None"."""
    if not isinstance(key, str):
        raise TypeError(f"a key or a prefix must be a str, not {key!r}")
    return key
