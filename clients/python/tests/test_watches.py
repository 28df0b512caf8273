"""Listings, watches and mirrors."""

import random
import threading
import time
from unittest import TestCase, mock

from aspen_client import Batch, HistoryGone, Snapshot, Unavailable, Write
from both_clients import WithAsyncClient, WithClient
from servers import GONE, LONG, Proxy, empty_node, until


class Watches(WithClient):
    def setUp(self):
        self.node = empty_node(self)
        self.client = self.node.client

    @mock.patch("aspen_client._listing.PAGE_PAIRS", 1)
    def test_a_snapshot_is_of_one_moment_although_its_pages_are_not(self):
        def write_first(request, forward):
            batch = Batch()
            for key in "abc":
                batch.put(key, request.path)
            self.client.commit(batch)
            return forward()

        client = Proxy(self, self.node, write_first).client
        self.assertEqual(len({value for _, value in client.list()}), 3)
        for stale in (False, True):
            snapshot = client.snapshot(stale=stale)
            self.assertEqual(snapshot, dict.fromkeys("abc", snapshot["a"]))

    def test_a_stale_mirror_has_an_error_until_a_quorum_has_confirmed_its_keys(self):
        def rule(request, forward):
            if "consistency=stale" not in request.path:
                has_quorum.wait()
            return forward()

        has_quorum = threading.Event()
        self.addCleanup(has_quorum.set)
        with Proxy(self, self.node, rule).client.mirror(stale=True) as mirror:
            first = mirror.current
            self.assertIsInstance(mirror.error, Unavailable)
            has_quorum.set()
            until(lambda: mirror.error is None)
            self.assertIs(mirror.current, first)

    def test_a_watch_yields_each_write_whole_and_once_across_a_restart(self):
        self.client.put("p/old", "0")
        watch = self.client.watch("p/")
        first = self.client.commit(Batch().put("p/a", "1").delete("p/old").put("q", ""))
        self.assertEqual(next(watch), Write(first, {"p/a": "1", "p/old": None}))
        second = self.client.put("p/a", "2", ttl=1)
        self.node.stop()
        self.node.start()
        self.assertEqual(next(watch), Write(second, {"p/a": "2"}))
        self.assertEqual(watch.poll(LONG).changes, {"p/a": None})
        self.assertIsNone(watch.poll(0.1))

    def test_a_watch_from_an_unknown_index_reports_that(self):
        self.assertRaises(HistoryGone, next, self.client.watch_key("k", after=10**9))

    def test_a_mirror_reads_all_keys_again_when_the_history_is_gone(self):
        changed = threading.Event()
        responses = [GONE]

        def forget_history(request, forward):
            if request.path.startswith("/api/watch") and changed.wait() and responses:
                return responses.pop()
            return forward()

        self.client.put("p/old", "0")
        with Proxy(self, self.node, forget_history).client.mirror("p/") as mirror:
            copies = iter(mirror)
            self.assertEqual(next(copies), {"p/old": "0"})
            self.client.commit(Batch().delete("p/old").put("p/new", "1"))
            changed.set()
            self.assertEqual(next(copies), {"p/new": "1"})
            self.client.put("p/new", "2")
            self.assertEqual(next(copies), {"p/new": "2"})
        self.assertEqual(list(copies), [])

    def test_a_renewal_is_no_change_for_a_mirror(self):
        def rule(request, forward):
            polls.append(request.path)
            return forward()

        polls = []
        self.client.put("k", "same")
        with Proxy(self, self.node, rule).client.mirror() as mirror:
            seen = mirror.current
            index = self.client.put("k", "same", ttl=600)
            until(lambda: f"after={index}&" in polls[-1])
            self.assertIs(mirror.current, seen)

    def test_a_mirror_reports_an_outage_long_before_its_time_limit(self):
        client = self.connect(self.node.address, timeout=100 * LONG)
        with client.mirror() as mirror, self.assertLogs("aspen_client"):
            seen = mirror.current
            self.node.stop()
            end = time.monotonic() + LONG
            while mirror.error is None and time.monotonic() < end:
                time.sleep(0.01)
            self.assertIsInstance(mirror.error, Unavailable)
            self.node.start()
            self.client.put("k", "v")
            self.assertTrue(mirror.wait_changed(seen, LONG))

    @mock.patch("aspen_client._mirror.STALE_AFTER", 0)
    def test_a_mirror_that_has_long_had_no_response_says_so(self):
        with self.client.mirror() as mirror:
            self.assertIsInstance(mirror.error, Unavailable)


class Snapshots(TestCase):
    def test_each_snapshot_of_a_mirror_keeps_its_keys(self):
        choices = random.Random(1)
        keys = [str(number) for number in range(100)]
        history = [(Snapshot({}, 0), {})]
        for index in range(1, 400):
            snapshot, values = history[-1]
            writes = [
                Write(index, {choices.choice(keys): choices.choice([None, "", "v"])})
                for _ in range(choices.choice([1, 1, 1, 2, 9]))
            ]
            for write in writes:
                values = values | write.changes
            values = {key: value for key, value in values.items() if value is not None}
            history.append((snapshot._after(writes), values))
        for index, (snapshot, values) in enumerate(history):
            self.assertEqual(list(snapshot.items()), sorted(values.items()))
            self.assertEqual((len(snapshot), snapshot.index), (len(values), index))
            self.assertEqual(list(map(snapshot.get, keys)), list(map(values.get, keys)))

    def test_changes_to_a_mirror_seldom_copy_all_keys(self):
        snapshot = Snapshot(dict.fromkeys(map(str, range(10_000)), ""), 0)
        copies = 0
        for index in range(1000):
            earlier, snapshot = snapshot, snapshot._after([Write(1, {str(index): "v"})])
            copies += snapshot._shared is not earlier._shared
        self.assertIn(copies, range(1, 10))


class AsyncWatches(WithAsyncClient, Watches):
    pass
