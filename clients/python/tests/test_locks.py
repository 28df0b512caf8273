"""Locks. Their TTLs are long, and a test that needs time to pass moves the clock."""

import gc
import json
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

from aspen_client import Batch, Conflict, LockLost, Unavailable
from both_clients import WithAsyncClient, WithClient
from servers import (
    GONE,
    LONG,
    Proxy,
    empty_node,
    reserve_address,
    skip_with_previous_release,
)

TTL = 10_000


def is_renewal(request):
    return request.command == "PUT" and json.loads(request.body)["expect"] is not None


class Locks(WithClient):
    def setUp(self):
        self.node = empty_node(self)
        self.client = self.node.client
        self.skipped = 0
        clock = mock.patch(
            "aspen_client._lock.now", lambda: time.monotonic() + self.skipped
        )
        clock.start()
        self.addCleanup(clock.stop)

    def test_a_waiter_gets_the_lock_after_its_release_with_a_larger_token(self):
        with ThreadPoolExecutor() as threads, self.client.lock("l", ttl=TTL) as first:
            waiter = threads.submit(self.client.lock, "l", ttl=TTL)
            self.assertIsNone(self.client.try_lock("l", wait=0.2))
            self.assertFalse(waiter.done())
        with waiter.result() as second:
            self.assertGreater(second.fencing_token, first.fencing_token)
            self.assertRaises(LockLost, first.commit, Batch().put("k", "first"))
            self.assertRaises(
                Conflict, second.commit, Batch().expect("k", "").delete("k")
            )
            second.commit(Batch().put("k", "second"))
        self.assertEqual(self.client.snapshot(), {"k": "second"})

    def test_an_overwritten_lock_is_lost_and_its_release_leaves_the_key(self):
        with self.assertRaises(LockLost), self.client.lock("l", ttl=TTL) as lock:
            self.client.put("l", "another holder")
            self.assertTrue(lock.wait_lost(LONG))
        self.assertEqual(self.client.get("l"), "another holder")

    def test_a_holder_that_has_not_heard_of_its_loss_cannot_write(self):
        def hide_changes(request, forward):
            return (403, {}, b"") if request.command == "GET" else forward()

        lock = Proxy(self, self.node, hide_changes).client.lock("l", ttl=TTL)
        self.client.delete("l")
        self.assertTrue(lock.is_held())
        self.assertRaises(LockLost, lock.commit, Batch().put("k", "v"))
        self.assertFalse(lock.is_held())
        self.assertIsNone(self.client.get("k"))

    def test_a_lock_without_a_renewal_is_lost_before_its_key_expires(self):
        lock = self.client.lock("l", ttl=TTL)
        self.skipped = 0.8 * TTL
        self.assertFalse(lock.is_held())
        self.assertTrue(lock.release())

    def test_a_commit_gives_up_when_the_lock_is_about_to_be_lost(self):
        proxy = Proxy(self, self.node)
        lock = self.connect(proxy.address, timeout=TTL).lock("l", ttl=TTL)
        proxy.rule = lambda *_: None
        self.skipped = 0.75 * TTL - 1
        self.assertRaises((Unavailable, LockLost), lock.commit, Batch().put("k", "v"))
        self.assertTrue(lock.wait_lost(LONG))

    def test_a_lock_that_was_acknowledged_late_is_renewed_before_it_is_returned(self):
        def delay(request, forward):
            if request.command == "PUT":
                self.skipped = 0.8 * TTL
            return forward()

        watch = self.client.watch_key("l")
        with Proxy(self, self.node, delay).client.lock("l", ttl=TTL) as lock:
            self.assertTrue(lock.is_held())
            self.assertEqual(next(watch).index, lock.fencing_token)
            self.assertIsNotNone(watch.poll())

    def wait_for_renewal(self, lock):
        end = time.monotonic() + LONG
        self.skipped = 0.3 * TTL
        while lock._lease._seconds_until(0.1) < 0:
            self.assertLess(time.monotonic(), end, "the lock is not renewed")
            time.sleep(0.01)

    @mock.patch("aspen_client._lock.CLOCK_CHECK", 0.01)
    def test_a_lock_is_renewed_after_it_was_dropped_and_its_client_closed(self):
        watch = self.node.own_client.watch_key("l")
        self.client.lock("l", ttl=TTL)
        holder = next(watch).changes
        self.client.close()
        gc.collect()
        self.skipped = 0.3 * TTL
        self.assertEqual(watch.poll(LONG).changes, holder)
        self.client.delete("l")

    @mock.patch("aspen_client._lock.ATTEMPT_SHARE", 0.1 / TTL)
    def test_a_slow_renewal_counts_although_another_has_been_sent(self):
        renewals = []
        is_overdue, ended = threading.Event(), threading.Event()
        self.addCleanup(ended.set)

        def respond_late_to_the_first(request, forward):
            if is_renewal(request):
                renewals.append(request)
                if request is not renewals[0]:
                    is_overdue.set()
                    ended.wait()
                    return None
                is_overdue.wait()
            return forward()

        client = Proxy(self, self.node, respond_late_to_the_first).client
        with client.lock("l", ttl=TTL) as lock:
            self.wait_for_renewal(lock)

    @mock.patch("aspen_client._lock.ATTEMPT_SHARE", 0.1 / TTL)
    def test_a_renewal_passes_over_nodes_that_hang_or_are_down(self):
        ended = threading.Event()
        self.addCleanup(ended.set)

        def hang_on_renewals(request, forward):
            if is_renewal(request):
                ended.wait()
                return None
            return forward()

        hung = Proxy(self, self.node, hang_on_renewals).address
        endpoints = [hung, reserve_address(self), self.node.address]
        with self.connect(endpoints, timeout=LONG).lock("l", ttl=TTL) as lock:
            self.wait_for_renewal(lock)

    def test_a_lock_is_lost_if_its_key_is_gone_with_the_history(self):
        def forget_history(request, forward):
            return GONE if request.path.startswith("/api/watch") else forward()

        lock = Proxy(self, self.node, forget_history).client.lock("l", ttl=TTL)
        self.client.delete("l")
        self.assertTrue(lock.wait_lost(LONG))

    def test_waiters_take_turns_without_failed_attempts(self):
        def hold():
            with self.client.lock("l", ttl=TTL) as lock:
                count = int(self.client.get("count") or 0)
                return lock.commit(Batch().put("count", str(count + 1)))

        waiters = 12
        with ThreadPoolExecutor(waiters) as threads:
            with self.client.lock("l", ttl=TTL) as first:
                commits = [threads.submit(hold) for _ in range(waiters)]
            entries = max(commit.result() for commit in commits) - first.fencing_token
        self.assertEqual(self.client.get("count"), str(waiters))
        skip_with_previous_release(self, self.node)  # It has no queues.
        # Each needs three. On a busy machine, a turn can end before it is used.
        self.assertLessEqual(entries, 4 * waiters)

    def take_lock_that_is_freed_at_a_watch(self, refusal, refuses):
        is_freed = threading.Event()

        def free_the_lock(request, forward):
            # Only once, because the holder's watch can outlast this test.
            if "key=l&after" in request.path and not is_freed.is_set():
                is_freed.set()
                self.client.delete("l")
            return refusal if refuses in request.path else forward()

        self.client.put("l", "another holder")
        with Proxy(self, self.node, free_the_lock).client.lock("l", ttl=TTL) as lock:
            self.assertTrue(lock.is_held())

    def test_a_waiter_polls_if_the_nodes_have_no_room_for_its_watch(self):
        full = 429, {}, b'{"error": {"code": "too_many_watchers", "message": ""}}'
        self.take_lock_that_is_freed_at_a_watch(full, refuses="/api/watch")

    def test_a_waiter_watches_the_key_if_the_node_is_too_old_for_a_queue(self):
        unknown = 400, {}, b'{"error": {"code": "bad_request", "message": ""}}'
        self.take_lock_that_is_freed_at_a_watch(unknown, refuses="waited=")


class AsyncLocks(WithAsyncClient, Locks):
    pass
