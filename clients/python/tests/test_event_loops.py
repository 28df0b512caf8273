"""Event loops that are blocked, stop, or run side by side."""

import asyncio
import gc
import threading
import time
import warnings
import weakref
from unittest import IsolatedAsyncioTestCase, mock

from aspen_client import AsyncClient, Batch, LockLost
from both_clients import WithClient, in_loop
from servers import LONG, TOKEN, empty_node, until

TTL = 10_000


class WithClock(WithClient):
    """A test that needs time to pass moves the clock of the locks."""

    def setUp(self):
        self.node = empty_node(self, TOKEN)
        self.client = AsyncClient(self.node.address, token=TOKEN, timeout=LONG)
        self.skipped = 0
        clock = mock.patch.multiple(
            "aspen_client._lock",
            now=lambda: time.monotonic() + self.skipped,
            CLOCK_CHECK=0.01,
        )
        clock.start()
        self.addCleanup(clock.stop)

    def block_until_renewed(self, lock):
        self.skipped += 0.49 * TTL
        until(lambda: lock._lease._seconds_until(0.1) > 0)


class BlockedLoop(WithClock, IsolatedAsyncioTestCase):
    async def asyncSetUp(self):
        asyncio.get_running_loop().slow_callback_duration = LONG
        self.addAsyncCleanup(self.client.close)

    async def test_one_turn_in_each_half_of_the_ttl_keeps_a_lock(self):
        async with self.client.lock("l", ttl=TTL) as lock:
            for _ in range(4):
                self.block_until_renewed(lock)
                self.assertFalse(await lock.wait_lost(0))

    async def test_a_loop_that_hangs_loses_its_lock_and_is_told_why(self):
        with self.assertRaisesRegex(LockLost, "event loop was blocked"):
            async with self.client.lock("l", ttl=TTL) as lock:
                self.block_until_renewed(lock)
                renewals = self.node.client.watch_key("l")
                self.skipped += 0.4 * TTL
                self.assertIsNone(renewals.poll(0.1))
                self.skipped += 0.4 * TTL
                self.assertFalse(lock.is_held())

    async def test_a_mirror_follows_while_it_is_polled(self):
        async with self.client.mirror() as mirror:
            seen = mirror.current
            self.node.client.put("k", "v")
            end = time.monotonic() + LONG
            while not await mirror.wait_changed(seen, 0):
                self.assertLess(time.monotonic(), end, "the mirror does not follow")


class SeveralLoops(WithClock):
    def new_loop(self):
        """It stops after each `run_until_complete`, and stays open."""

        async def end_tasks():
            tasks = asyncio.all_tasks() - {asyncio.current_task()}
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
            await loop.shutdown_asyncgens()

        loop = asyncio.new_event_loop()
        self.addCleanup(loop.close)
        self.addCleanup(lambda: loop.run_until_complete(end_tasks()))
        return loop

    def test_a_mirror_moves_from_a_loop_that_has_stopped(self):
        async def follow():
            seen = mirror.current
            await self.client.put("k", "v")
            self.assertTrue(await mirror.wait_changed(seen, LONG))
            await mirror.close()

        first = self.new_loop()
        mirror = first.run_until_complete(self.client.mirror())
        self.assertIsNotNone(mirror.error)
        asyncio.run(follow())
        self.assertEqual(mirror.current, {"k": "v"})
        ended = asyncio.wait(asyncio.all_tasks(first), timeout=LONG)
        self.assertFalse(first.run_until_complete(ended)[1])

    @mock.patch("sys.unraisablehook")
    def test_the_task_of_a_mirror_is_dropped_with_a_closed_loop(self, _):
        loop = asyncio.new_event_loop()
        mirror = loop.run_until_complete(self.client.mirror())
        (task,) = map(weakref.ref, asyncio.all_tasks(loop))
        loop.close()
        with self.assertLogs("asyncio"), warnings.catch_warnings():
            warnings.simplefilter("ignore", ResourceWarning)
            asyncio.run(mirror.wait_changed(mirror.current, 0))
            asyncio.run(self.client.count())
            gc.collect()
        self.assertIsNone(task())

    def test_a_waiter_takes_over_a_mirror_whose_loop_stops_meanwhile(self):
        async def follow():
            waiter = asyncio.create_task(mirror.wait_changed(mirror.current, LONG))
            await asyncio.sleep(0.01)
            first.call_soon_threadsafe(first.stop)
            thread.join()
            await self.client.put("k", "v")
            self.assertTrue(await waiter)

        first = self.new_loop()
        mirror = first.run_until_complete(self.client.mirror())
        thread = threading.Thread(target=first.run_forever, daemon=True)
        thread.start()
        until(first.is_running)
        asyncio.run(follow())

    def test_a_task_hears_of_the_loss_of_a_lock_in_another_threads_loop(self):
        async def wait():
            waiter = asyncio.create_task(lock.wait_lost())
            await asyncio.sleep(0.01)
            await self.client.delete("l")
            done, _ = await asyncio.wait([waiter], timeout=LONG)
            self.assertTrue(done)

        lock = in_loop(self.client.lock, "l", ttl=TTL)._twin
        self.addCleanup(in_loop, self.client.close)
        with mock.patch("aspen_client._lock.CLOCK_CHECK", TTL):
            asyncio.run(wait(), debug=True)  # Refuses calls from the wrong thread.

    def test_a_lock_moves_from_a_loop_that_has_stopped(self):
        async def lead():
            for _ in range(3):
                self.assertFalse(await lock.wait_lost(0))
                self.block_until_renewed(lock)
            await lock.commit(Batch().put("k", "v"))
            self.assertTrue(await lock.release())

        lock = self.new_loop().run_until_complete(self.client.lock("l", ttl=TTL))
        asyncio.run(lead())

    @mock.patch("aspen_client._asyncio.CLEANUP_WAIT", LONG)
    def test_the_end_of_the_loop_does_not_cancel_a_release(self):
        async def hold(held):
            async with self.client.lock("l", ttl=TTL):
                held.set()
                await asyncio.sleep(LONG)

        async def main():
            held = asyncio.Event()
            task = asyncio.create_task(hold(held))
            await held.wait()
            task.cancel()

        asyncio.run(main())
        self.assertIsNone(self.node.client.get("l"))

    @mock.patch("aspen_client._mirror.CATCH_UP_WAIT", LONG)
    def test_a_client_and_its_mirror_outlive_their_event_loop(self):
        async def first_copy():
            return await anext(aiter(mirror))

        client = AsyncClient(empty_node(self).address, timeout=LONG)
        with self.assertNoLogs("asyncio", "ERROR"):
            mirror = asyncio.run(client.mirror())
            self.assertIsNotNone(mirror.error)
            asyncio.run(client.put("k", "v"))
            self.assertEqual(asyncio.run(first_copy()), {"k": "v"})
