"""Times Aspen's Python library and aetcd, for the scenario `everyday`.

Each line of standard input is a `Turn` in JSON. The response is a line with the seconds
of one call. A wrong result ends the process.
"""

import asyncio
import json
import secrets
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any

import aetcd  # type: ignore[import-not-found, import-untyped, unused-ignore]
from aspen_client import AsyncClient, Batch, Client

Pairs = list[tuple[str, str]]
Worker = Callable[[], Coroutine[Any, Any, int]]
# Waits for the next change, and returns the value that a key has then.
NextValue = Callable[[str], Awaitable[str | None]]

KEY = "python"
LOCK_TTL = 15


class Library:
    """What the functions below need. A library has only the calls that have a row."""

    get: Callable[[str], Awaitable[str | None]]
    put: Callable[[str, str], Awaitable[object]]
    commit: Callable[[Pairs], Awaitable[None]]
    update: Callable[[str, Callable[[str | None], str]], Awaitable[None]]
    read_all: Callable[[str], Awaitable[Pairs]]
    lock: Callable[[str], AbstractAsyncContextManager[object]]
    watch: Callable[[str], AbstractAsyncContextManager[NextValue]]
    mirror: Callable[[str], AbstractAsyncContextManager[NextValue]]
    close: Callable[[], Awaitable[None]]

    async def run_at_once(self, workers: list[Worker]) -> list[int]:
        return await asyncio.gather(*(worker() for worker in workers))


class Blocking(Library):
    """Its coroutines block, and never yield to the event loop."""

    def __init__(self, port: int) -> None:
        self.client = Client(f"127.0.0.1:{port}")

    async def get(self, key: str) -> str | None:
        return self.client.get(key)

    async def put(self, key: str, value: str) -> None:
        self.client.put(key, value)

    async def commit(self, pairs: Pairs) -> None:
        batch = Batch()
        for key, value in pairs:
            batch.put(key, value)
        self.client.commit(batch)

    async def update(self, key: str, change: Callable[[str | None], str]) -> None:
        self.client.update(key, change)

    async def read_all(self, prefix: str) -> Pairs:
        return list(self.client.list(prefix))

    @asynccontextmanager
    async def lock(self, key: str) -> AsyncIterator[None]:
        with self.client.lock(key, ttl=LOCK_TTL):
            yield

    @asynccontextmanager
    async def mirror(self, prefix: str) -> AsyncIterator[NextValue]:
        async def next_value(key: str) -> str | None:
            return next(copies).get(key)

        with self.client.mirror(prefix) as mirror:
            copies = iter(mirror)
            next(copies)
            yield next_value

    async def close(self) -> None:
        self.client.close()

    async def run_at_once(self, workers: list[Worker]) -> list[int]:
        with ThreadPoolExecutor(len(workers)) as threads:
            return list(threads.map(lambda worker: asyncio.run(worker()), workers))


class Asyncio(Library):
    def __init__(self, port: int) -> None:
        self.client = AsyncClient(f"127.0.0.1:{port}")
        self.get, self.put = self.client.get, self.client.put
        self.lock = partial(self.client.lock, ttl=LOCK_TTL)
        self.close = self.client.close

    @asynccontextmanager
    async def watch(self, prefix: str) -> AsyncIterator[NextValue]:
        async def next_value(key: str) -> str | None:
            return (await anext(writes)).changes[key]

        writes = aiter(await self.client.watch(prefix))
        yield next_value


class Aetcd(Library):
    def __init__(self, port: int) -> None:
        options = {"grpc.max_receive_message_length": -1, "grpc.enable_http_proxy": 0}
        self.client = aetcd.Client("127.0.0.1", port, options=options)
        self.close = self.client.close

    async def get(self, key: str) -> str | None:
        found = await self.client.get(key.encode())
        return None if found is None else str(found.value, "utf-8")

    async def put(self, key: str, value: str) -> None:
        await self.client.put(key.encode(), value.encode())

    async def commit(self, pairs: Pairs) -> None:
        put = self.client.transactions.put
        puts = [put(key.encode(), value.encode()) for key, value in pairs]
        await self.client.transaction([], puts, [])

    async def update(self, key: str, change: Callable[[str | None], str]) -> None:
        old = (await self.client.get(key.encode())).value
        await self.client.replace(key.encode(), old, change(old.decode()).encode())

    async def read_all(self, prefix: str) -> Pairs:
        found = await self.client.get_prefix(prefix.encode())
        return [(pair.key.decode(), pair.value.decode()) for pair in found.kvs]

    @asynccontextmanager
    async def lock(self, key: str) -> AsyncIterator[None]:
        lock = self.client.lock(key.encode(), LOCK_TTL)
        await lock.acquire(timeout=None)
        yield
        await lock.release()

    @asynccontextmanager
    async def watch(
        self, prefix: str, values: Mapping[str, str] | None = None
    ) -> AsyncIterator[NextValue]:
        async def next_value(key: str) -> str | None:
            pair = (await anext(events)).kv
            current[pair.key.decode()] = pair.value.decode()
            return current[key]

        current = dict(values or {})
        watch = await self.client.watch_prefix(prefix.encode())
        events = aiter(watch)
        yield next_value
        await watch.cancel()

    @asynccontextmanager
    async def mirror(self, prefix: str) -> AsyncIterator[NextValue]:
        """aetcd has none, so this is a dictionary that a watch changes in place."""
        async with self.watch(prefix, dict(await self.read_all(prefix))) as next_value:
            yield next_value


def require(is_right: bool, otherwise: str) -> None:
    if not is_right:
        raise RuntimeError(otherwise)


def values_of(size: int) -> Callable[[int], str]:
    """Returns the value of each lap, which differs from that of the lap before."""
    values = [secrets.token_hex(size // 2) for _ in range(2)]
    return lambda lap: values[lap % 2]


@dataclass
class Turn:
    library: Library
    at_once: int
    # Bytes of a value, keys, or waiters.
    amount: int
    seconds: float
    # Of the keys that are stored, if `amount` is their number.
    prefix: str
    value_bytes: int

    def __post_init__(self) -> None:
        self.last_laps = {f"{KEY}/{n}": 0 for n in range(self.at_once)}

    async def repeat(self, call: Callable[[str, int], Awaitable[object]]) -> float:
        """Calls with each worker's key and lap. Lap 0 connects, and is not timed."""

        async def work(key: str, end: float) -> int:
            while True:
                await call(key, self.last_laps[key])
                if time.perf_counter() >= end:
                    return self.last_laps[key]
                self.last_laps[key] += 1

        async def work_until(end: float) -> int:
            workers: list[Worker] = [partial(work, key, end) for key in self.last_laps]
            return sum(await self.library.run_at_once(workers))

        await work_until(0)
        self.last_laps = dict.fromkeys(self.last_laps, 1)
        began = time.perf_counter()
        calls = await work_until(began + self.seconds)
        return (time.perf_counter() - began) / calls

    async def require_value(self, key: str, value: str) -> None:
        require(await self.library.get(key) == value, f"{key} has a wrong value")

    async def get(self) -> float:
        value = values_of(self.amount)(0)
        await self.library.put(KEY, value)
        return await self.repeat(lambda _key, _lap: self.require_value(KEY, value))

    async def put(self) -> float:
        value = values_of(self.amount)
        seconds = await self.repeat(lambda key, lap: self.library.put(key, value(lap)))
        for key, lap in self.last_laps.items():
            await self.require_value(key, value(lap))
        return seconds

    async def batch(self) -> float:
        value = values_of(self.value_bytes)
        keys = [f"{KEY}/batch/{n}" for n in range(self.amount)]
        seconds = await self.repeat(
            lambda _, lap: self.library.commit([(key, value(lap)) for key in keys])
        )
        for key in keys:
            await self.require_value(key, value(*self.last_laps.values()))
        return seconds

    async def update(self) -> float:
        def increment(old: str | None) -> str:
            return str(int(old or 0) + 1).zfill(self.amount)

        await self.library.put(KEY, "0")
        seconds = await self.repeat(lambda *_: self.library.update(KEY, increment))
        await self.require_value(KEY, increment(str(*self.last_laps.values())))
        return seconds

    async def lock(self) -> float:
        async def take_and_release(_key: str, _lap: int) -> None:
            async with self.library.lock("lock"):
                pass

        seconds = await self.repeat(take_and_release)
        require(await self.library.get("lock") is None, "the lock is still held")
        return seconds

    async def lock_in_turn(self) -> float:
        holder = asyncio.Lock()

        async def wait_and_hold() -> None:
            async with self.library.lock("lock"):
                require(not holder.locked(), "the lock has two holders")
                async with holder:
                    await asyncio.sleep(0)

        await self.library.get("lock")
        began = time.perf_counter()
        await asyncio.gather(*(wait_and_hold() for _ in range(self.amount)))
        return time.perf_counter() - began

    async def follow(self, key: str, size: int, next_value: NextValue) -> float:
        async def put_and_receive(_: str, lap: int) -> None:
            await self.library.put(key, value(lap))
            require(await next_value(key) == value(lap), "a wrong change has come")

        value = values_of(size)
        return await self.repeat(put_and_receive)

    async def watch(self) -> float:
        async with self.library.watch(KEY) as next_value:
            return await self.follow(KEY, self.amount, next_value)

    async def mirror(self) -> float:
        key = f"{self.prefix}0000000"
        original = await self.library.get(key) or ""
        async with self.library.mirror(self.prefix) as next_value:
            seconds = await self.follow(key, self.value_bytes, next_value)
        await self.library.put(key, original)
        return seconds

    async def list(self) -> float:
        await self.library.get(KEY)
        began = time.perf_counter()
        pairs = await self.library.read_all(self.prefix)
        seconds = time.perf_counter() - began
        # A stored value begins with the number of its key.
        found = [(key, int(value[:7]), len(value)) for key, value in pairs]
        stored = [
            (f"{self.prefix}{n:07}", n, self.value_bytes) for n in range(self.amount)
        ]
        require(found == stored, "the listing is wrong")
        return seconds


async def take_turn(library: str, function: str, port: int, **fields: Any) -> float:
    libraries: dict[str, Callable[[int], Library]] = {
        "Blocking": Blocking,
        "Asyncio": Asyncio,
        "Aetcd": Aetcd,
    }
    turn = Turn(libraries[library](port), **fields)
    try:
        return float(await getattr(turn, function)())
    finally:
        await turn.library.close()


async def main() -> None:
    for line in sys.stdin:
        print(await take_turn(**json.loads(line)), flush=True)


if __name__ == "__main__":
    asyncio.run(main())
