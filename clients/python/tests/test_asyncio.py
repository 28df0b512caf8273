"""What only `AsyncClient` has: cancellation, and a queue."""

import asyncio
import inspect
import subprocess
import sys
import threading
from unittest import IsolatedAsyncioTestCase, mock

import aspen_client
from aspen_client import AsyncClient, Batch, Unavailable
from both_clients import WithClient
from servers import LONG, Proxy, empty_node, until

TTL = 10_000


async def other_tasks_end():
    while others := asyncio.all_tasks() - {asyncio.current_task()}:
        _, running = await asyncio.wait(others, timeout=LONG)
        assert not running, running


class BehindProxy(WithClient, IsolatedAsyncioTestCase):
    def setUp(self):
        self.node = empty_node(self)
        self.proxy = Proxy(self, self.node)
        self.client = AsyncClient(self.proxy.address, timeout=LONG)
        self.addAsyncCleanup(self.client.close)

    def hold_next(self, method):
        """Returns events: that the request has arrived, may go on, and is done."""
        arrived, go_on, done = (threading.Event() for _ in range(3))
        self.addCleanup(go_on.set)

        def rule(request, forward):
            if request.command != method or arrived.is_set():
                return forward()
            arrived.set()
            go_on.wait()
            forward()
            done.set()

        self.proxy.rule = rule
        return arrived, go_on, done


class Cancellation(BehindProxy):
    async def cancel(self, task):
        task.cancel()
        with self.assertRaises(asyncio.CancelledError):
            await task
        await other_tasks_end()

    async def test_a_cancelled_write_may_still_be_applied(self):
        arrived, go_on, done = self.hold_next("PUT")
        task = asyncio.create_task(self.client.put("k", "v"))
        await asyncio.to_thread(arrived.wait)
        await self.cancel(task)
        go_on.set()
        await asyncio.to_thread(done.wait)
        self.assertEqual(await self.client.get("k"), "v")

    @mock.patch("aspen_client._cluster.ROLL_CALL_TIMEOUT", LONG)
    async def test_the_roll_call_outlasts_a_cancelled_call(self):
        def note(request, forward):
            paths.append(request.path)
            return forward()

        paths = []
        arrived, go_on, _ = self.hold_next("GET")
        endpoints = [Proxy(self, self.node, note).address, self.proxy.address]
        async with AsyncClient(endpoints, timeout=LONG) as client:
            task = asyncio.create_task(client.get("k"))
            await asyncio.to_thread(arrived.wait)
            await asyncio.to_thread(until, lambda: paths)
            task.cancel()
            await asyncio.wait([task])
            go_on.set()
            self.assertIsNone(await client.get("k"))
        self.assertEqual(paths.count("/livez"), 1)

    @mock.patch("aspen_client._lock.ATTEMPT_TIMEOUT", LONG)
    async def test_the_claim_of_a_cancelled_acquisition_cannot_land_later(self):
        arrived, go_on, done = self.hold_next("PUT")
        task = asyncio.create_task(self.client.lock("l", ttl=TTL))
        await asyncio.to_thread(arrived.wait)
        await self.cancel(task)
        go_on.set()
        await asyncio.to_thread(done.wait)
        self.assertIsNone(await self.client.get("l"))

    async def test_a_waiter_that_has_timed_out_never_takes_the_lock(self):
        async with self.client.lock("l", ttl=TTL):
            with self.assertRaises(asyncio.TimeoutError):
                await asyncio.wait_for(self.client.lock("l", ttl=TTL), 0.2)
        await other_tasks_end()
        self.assertIsNone(await self.client.get("l"))

    async def test_a_holder_releases_its_lock_however_often_it_is_cancelled(self):
        async def hold():
            async with self.client.lock("l", ttl=TTL):
                held.set()
                await asyncio.sleep(LONG)

        held = asyncio.Event()
        task = asyncio.create_task(hold())
        await held.wait()
        while task.cancel():
            await asyncio.sleep(0)
        await other_tasks_end()
        self.assertIsNone(await self.client.get("l"))

    async def test_a_cancelled_release_goes_on(self):
        lock = await self.client.lock("l", ttl=TTL)
        arrived, _, _ = self.hold_next("POST")
        task = asyncio.create_task(lock.release())
        await asyncio.to_thread(arrived.wait)
        await self.cancel(task)
        self.assertIsNone(await self.client.get("l"))

    async def test_watches_and_mirrors_go_on_after_a_cancelled_wait(self):
        watch = await self.client.watch()
        async with self.client.mirror() as mirror:
            copies = aiter(mirror)
            await anext(copies)
            for iterator in (watch, copies):
                with self.assertRaises(asyncio.TimeoutError):
                    await asyncio.wait_for(anext(iterator), 0.05)
            index = await self.client.put("k", "v")
            self.assertEqual((await anext(watch)).index, index)
            self.assertEqual(await anext(copies), {"k": "v"})
        await other_tasks_end()

    async def test_a_watch_can_be_iterated_without_being_awaited(self):
        index = await self.client.commit(Batch().put("k", "v"))
        async for write in self.client.watch(after=index - 1):
            self.assertEqual(write.changes, {"k": "v"})
            break

    async def test_a_watch_that_was_not_awaited_goes_on_after_a_cancelled_wait(self):
        index = await self.client.put("k", "v")
        writes = aiter(self.client.watch(after=index))
        with self.assertRaises(asyncio.TimeoutError):
            await asyncio.wait_for(anext(writes), 0.05)
        index = await self.client.put("k", "v")
        self.assertEqual((await anext(writes)).index, index)

    @mock.patch("aspen_client._listing.PAGE_PAIRS", 1)
    async def test_a_listing_goes_on_after_a_cancelled_wait(self):
        await self.client.commit(Batch().put("a", "1").put("b", "2"))
        pairs = self.client.list()
        self.assertEqual(await anext(pairs), ("a", "1"))
        arrived, _, _ = self.hold_next("GET")
        task = asyncio.ensure_future(anext(pairs))
        await asyncio.to_thread(arrived.wait)
        await self.cancel(task)
        self.assertEqual([pair async for pair in pairs], [("b", "2")])

    async def test_tasks_that_share_an_iterator_get_each_item_once(self):
        watch = await self.client.watch()
        indexes = [await self.client.put(key, "") for key in "ab"]
        writes = await asyncio.gather(anext(watch), anext(watch))
        self.assertCountEqual([write.index for write in writes], indexes)
        self.assertIsNone(await watch.poll())
        pairs = self.client.list()
        both = await asyncio.gather(anext(pairs), anext(pairs))
        self.assertCountEqual(both, [("a", ""), ("b", "")])
        self.assertIsNone(await anext(pairs, None))


@mock.patch("aspen_client._asyncio.CLOSE_WAIT", LONG)
class Shutdown(BehindProxy):
    """Each test reads the key without giving the event loop another turn."""

    async def start(self, holder):
        self.held = asyncio.Event()
        task = asyncio.create_task(holder)
        await self.held.wait()
        return task

    async def work(self):
        self.held.set()
        await asyncio.sleep(LONG)

    async def hold(self):
        async with self.client.lock("l", ttl=TTL):
            await self.work()

    async def assert_released_by_close(self, task):
        task.cancel()
        await self.client.close()
        self.assertIsNone(self.node.client.get("l"))

    async def test_close_waits_for_a_holder_that_was_just_cancelled(self):
        await self.assert_released_by_close(await self.start(self.hold()))

    async def test_close_waits_for_a_holder_that_is_cancelled_through_its_parents(self):
        async def parent(child):
            if not hasattr(asyncio, "TaskGroup"):  # Python 3.10
                return await asyncio.gather(child)
            async with asyncio.TaskGroup() as group:
                group.create_task(child)

        holder = parent(asyncio.wait_for(parent(self.hold()), LONG))
        await self.assert_released_by_close(await self.start(holder))

    async def test_close_lets_a_cancelled_holder_finish_its_work_under_the_lock(self):
        async def hold():
            lock = await asyncio.wait_for(self.client.lock("l", ttl=TTL), LONG)
            async with lock:
                try:
                    await self.work()
                finally:
                    await asyncio.sleep(0.05)
                    await lock.commit(Batch().put("k", "last words"))

        await self.assert_released_by_close(await self.start(hold()))
        self.assertEqual(self.node.client.get("k"), "last words")

    async def test_close_waits_for_an_acquisition_that_was_just_cancelled(self):
        def apply_and_hang(request, forward):
            self.proxy.rule = lambda request, forward: forward()
            forward()
            applied.set()
            ended.wait()

        applied, ended = threading.Event(), threading.Event()
        self.addCleanup(ended.set)
        self.proxy.rule = apply_and_hang
        task = asyncio.create_task(self.client.lock("l", ttl=TTL))
        await asyncio.to_thread(applied.wait)
        await self.assert_released_by_close(task)

    async def test_close_leaves_the_lock_to_a_holder_that_still_works(self):
        task = await self.start(self.hold())
        with mock.patch("aspen_client._asyncio.CLOSE_WAIT", 0.05):
            await self.client.close()
        self.assertIsNotNone(self.node.client.get("l"))
        await self.assert_released_by_close(task)

    @mock.patch("aspen_client._asyncio.CLEANUP_WAIT", 0.05)
    async def test_a_hung_release_holds_up_neither_its_task_nor_close(self):
        task = await self.start(self.hold())
        ended = threading.Event()
        self.addCleanup(ended.set)
        self.proxy.rule = lambda request, forward: ended.wait() and forward()
        task.cancel()
        await asyncio.wait([task])
        with mock.patch("aspen_client._asyncio.CLOSE_WAIT", 0.05):
            await self.client.close()
        self.assertIsNotNone(self.node.client.get("l"))
        ended.set()
        await self.assert_released_by_close(task)


class Queue(BehindProxy):
    @mock.patch("aspen_client._asyncio.MAX_CONCURRENT_CALLS", 0)
    async def test_locks_watches_and_mirrors_do_not_wait_in_the_queue(self):
        is_freed = threading.Event()

        def free_the_lock(request, forward):
            if "key=l&" in request.path and not is_freed.is_set():
                is_freed.set()
                self.node.client.delete("l")
            return forward()

        async def use_all():
            watch = await self.client.watch("k")
            async with (
                self.client.mirror("k") as mirror,
                self.client.lock("l", ttl=TTL) as lock,
            ):
                seen = mirror.current
                index = await lock.commit(Batch().put("k", "v"))
                self.assertEqual((await anext(watch)).index, index)
                self.assertTrue(await mirror.wait_changed(seen))

        self.node.client.put("l", "another holder")
        self.proxy.rule = free_the_lock
        queued = asyncio.create_task(self.client.count())
        await asyncio.wait_for(use_all(), LONG)
        self.assertTrue(queued.cancel())

    async def three_slow_calls(self, seconds, response):
        """Each request takes `seconds` of a simulated clock, and the limit is 30 s."""

        async def send(_, deadline, **__):
            await asyncio.sleep(0)
            self.assertEqual(deadline.left(), 30)
            clock.return_value += seconds
            return response()

        client = AsyncClient(self.proxy.address, timeout=30)
        with (
            mock.patch("aspen_client._asyncio.MAX_CONCURRENT_CALLS", 1),
            mock.patch("aspen_client._clock.now", return_value=0) as clock,
            mock.patch("aspen_client._cluster.Cluster.send", side_effect=send),
        ):
            calls = [client.count() for _ in range(3)]
            return await asyncio.gather(*calls, return_exceptions=True)

    async def test_time_in_a_queue_that_moves_does_not_count(self):
        results = await self.three_slow_calls(20, lambda: mock.Mock(body={"count": 7}))
        self.assertEqual(results, [7, 7, 7])

    async def test_an_outage_fails_the_queued_calls_unsent(self):
        outage = Unavailable("no node")
        first, *queued = await self.three_slow_calls(30, mock.Mock(side_effect=outage))
        self.assertIs(first, outage)
        for error in queued:
            self.assertIsInstance(error, Unavailable)
            self.assertIn("was not sent", str(error))
            self.assertFalse(error.may_have_happened)

    @mock.patch("aspen_client._asyncio.MAX_CONCURRENT_CALLS", 2)
    @mock.patch("aspen_client._cluster.Cluster.send")
    async def test_many_calls_take_turns(self, send):
        async def count_running(*_, **__):
            running.append(None)
            most = len(running)
            await asyncio.sleep(0)
            running.pop()
            return mock.Mock(body={"count": most})

        running = []
        send.side_effect = count_running
        counts = await asyncio.gather(*(self.client.count() for _ in range(10)))
        self.assertEqual(max(counts), 2)


class Interface(WithClient):
    def test_each_class_has_the_methods_and_arguments_of_its_twin(self):
        def interface(kind):
            return {
                name: callable(member) and inspect.signature(member).parameters
                for name, member in inspect.getmembers(kind)
                if not name.startswith("_")
            }

        for name in ("Client", "Lock", "Mirror", "Watch"):
            twins = (getattr(aspen_client, prefix + name) for prefix in ("", "Async"))
            self.assertEqual(*map(interface, twins))

    def test_only_the_async_client_needs_httptools(self):
        program = """if True:
            import sys
            sys.modules["httptools"] = sys.modules["orjson"] = None
            from aspen_client import AsyncClient, Client
            print(Client(sys.argv[1]).count())
            AsyncClient(sys.argv[1])
        """
        command = [sys.executable, "-Bc", program, empty_node(self).address]
        ended = subprocess.run(command, capture_output=True, text=True, check=False)
        self.assertEqual(ended.stdout, "0\n")
        self.assertIn("aspen-client[async]", ended.stderr)
