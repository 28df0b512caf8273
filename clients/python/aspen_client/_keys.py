"""The calls for keys. `Client` documents them."""

import enum
import random
from collections.abc import Callable
from urllib.parse import urlencode

from ._batch import Batch
from ._cluster import STALE, Cluster
from ._errors import Conflict
from ._json import checked_ttl
from ._listing import key_path, text

# Seconds. After a conflict, `update` pauses for a random part of a doubling limit.
FIRST_BACKOFF = 0.005
MAX_BACKOFF = 0.2


class Expect(enum.Enum):
    """No condition. None is not free for that, since `get` returns it for no key."""

    ANYTHING = enum.auto()


async def get(cluster: Cluster, key: str, stale: bool) -> str | None:
    target = f"{key_path(key)}?{STALE}" if stale else key_path(key)
    return (await cluster.call("GET", target)).body.get("value")


async def put(
    cluster: Cluster, key: str, value: str, ttl: int | None, expect: str | Expect | None
) -> int:
    body = {"value": value, "ttl": checked_ttl(ttl)}
    if expect is not Expect.ANYTHING:
        body["expect"] = expect
    return int((await cluster.call("PUT", key_path(key), body)).body["index"])


async def delete(cluster: Cluster, key: str, expect: str | Expect | None) -> bool:
    if expect is Expect.ANYTHING:
        return "index" in (await cluster.call("DELETE", key_path(key))).body
    await commit(cluster, Batch().expect(key, expect).delete(key))
    return expect is not None


async def commit(cluster: Cluster, batch: Batch) -> int:
    return int((await cluster.call("POST", "/api/kv", batch._body())).body["index"])


async def update(
    cluster: Cluster, key: str, change: Callable[[str | None], str]
) -> str:
    deadline = cluster.deadline()
    backoff = FIRST_BACKOFF
    while True:
        old = (await cluster.call("GET", key_path(key))).body
        new = change(old.get("value"))
        try:
            await put(cluster, key, new, old.get("ttl"), old.get("value"))
            return new
        except Conflict:
            if deadline.has_passed():
                raise
        # Forked workers may share the state of the default generator.
        await cluster.sleep(random.SystemRandom().uniform(0, backoff))
        backoff = min(2 * backoff, MAX_BACKOFF)


async def count(cluster: Cluster, prefix: str) -> int:
    target = "/api/count?" + urlencode({"prefix": text(prefix)})
    return int((await cluster.call("GET", target)).body["count"])
