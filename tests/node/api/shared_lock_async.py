"""The asyncio worker of shared_lock.rs, whose holders are cancelled at random moments.

Its arguments are the number of increments and a seed. A cancelled holder does not know
whether its batch was written, so each batch also counts this worker's increments.
"""

import asyncio
import random
import sys
import uuid

from aspen_client import AsyncClient, Batch

INCREMENTS = int(sys.argv[1])
OWN_COUNTER = f"app/async/{uuid.uuid4()}"
# A key that is left behind blocks all workers until the test fails.
TTL = 36_000

random.seed(sys.argv[2])
client = AsyncClient(timeout=120)
recorded = 0
cancelled = 0


async def hold(entered):
    global recorded
    async with client.lock("app/lock", ttl=TTL) as lock:
        entered.set()
        done = int(await client.get(OWN_COUNTER) or 0)
        if done > recorded:
            recorded += 1
            record(lock.fencing_token)
        if done < INCREMENTS:
            count = int(await client.get("app/counter"))
            batch = Batch().put(OWN_COUNTER, str(done + 1))
            for key in ["app/counter", "app/copy/a", "app/copy/z"]:
                batch.put(key, str(count + 1))
            await lock.commit(batch)


def record(fencing_token):
    with open("holders", "a") as holders:
        print(fencing_token, file=holders)


async def keep_cancelling():
    """The limit grows while no holder gets through, so a slow machine gets done too."""
    global cancelled
    limit = 0.001
    while recorded < INCREMENTS:
        before = recorded
        entered = asyncio.Event()
        holder = asyncio.create_task(hold(entered))
        if random.random() < 0.5:
            entering = asyncio.create_task(entered.wait())
            await asyncio.wait([holder, entering], return_when=asyncio.FIRST_COMPLETED)
            entering.cancel()
        await asyncio.wait([holder], timeout=random.uniform(0, limit))
        holder.cancel()
        await asyncio.wait([holder])
        if holder.cancelled():
            cancelled += 1
        else:
            holder.result()
        limit = 4 * limit if recorded == before else limit / 8


async def main():
    async with client:
        await asyncio.gather(keep_cancelling(), keep_cancelling())
        # Releases may go on during a fault, but nothing is renewed for ever.
        while others := asyncio.all_tasks() - {asyncio.current_task()}:
            await asyncio.wait(others)
    assert cancelled > 0


asyncio.run(main())
