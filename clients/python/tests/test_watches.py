"""Listings, watches and mirrors."""

import threading
import time
from unittest import mock

from aspen_client import Batch, HistoryGone, Unavailable, Write
from both_clients import WithAsyncClient, WithClient
from servers import GONE, LONG, Proxy, empty_node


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
        snapshot = client.snapshot()
        self.assertEqual(snapshot, dict.fromkeys("abc", snapshot["a"]))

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


class AsyncWatches(WithAsyncClient, Watches):
    pass
