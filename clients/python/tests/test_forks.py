"""What a forked child can do with the objects that it inherits."""

import multiprocessing
import os
import sys
import warnings
from unittest import mock

from aspen_client import Batch, LockLost, Unavailable, _process
from both_clients import WithAsyncClient, WithClient
from servers import LONG, empty_node

FORK = multiprocessing.get_context("fork")


class Forks(WithClient):
    def setUp(self):
        self.node = empty_node(self)
        self.client = self.node.client

    def in_child(self, work):
        forks = _process._forks

        def as_under_uwsgi():
            _process._forks = forks  # As if Python's fork hooks had not run.
            work()

        child = FORK.Process(target=as_under_uwsgi)
        with warnings.catch_warnings():
            warnings.simplefilter("ignore", DeprecationWarning)  # We have threads.
            child.start()
        self.addCleanup(child.kill)
        child.join(LONG)
        self.assertEqual(child.exitcode, 0)

    @mock.patch("aspen_client._mirror.CATCH_UP_WAIT", LONG)
    def test_a_mirror_has_the_present_keys_at_its_first_use_in_a_child(self):
        def work():
            self.client.put("k", "after the fork")
            copies = iter(mirror)
            self.assertEqual(next(copies), {"k": "after the fork"})
            self.assertIsNone(mirror.error)
            self.client.put("k", "later")
            self.assertEqual(next(copies), {"k": "later"})
            mirror.close()

        with self.client.mirror() as mirror:
            self.in_child(work)
            self.client.put("k", "in the parent")
            self.assertIn({"k": "in the parent"}, iter(mirror))

    def test_a_mirror_in_a_child_keeps_its_keys_and_reports_an_outage(self):
        def work():
            self.assertEqual(next(iter(mirror)), {"k": "v"})
            self.assertIsInstance(mirror.error, Unavailable)

        self.client.put("k", "v")
        with self.client.mirror() as mirror:
            self.node.stop()
            self.in_child(work)

    def test_a_watch_goes_on_in_both_processes(self):
        watch = self.client.watch()
        index = self.client.put("k", "v")
        self.in_child(lambda: self.assertEqual(next(watch).index, index))
        self.assertEqual(next(watch).index, index)

    def test_a_lock_stays_with_the_parent(self):
        def work():
            with lock:
                self.assertFalse(lock.is_held())
                self.assertTrue(lock.wait_lost())
                self.assertRaises(LockLost, lock.commit, Batch().put("k", "child"))
                self.assertFalse(lock.release())
            self.assertIsNone(self.client.try_lock("l"))

        with self.client.lock("l", ttl=10_000) as lock:
            self.in_child(work)
            lock.commit(Batch().put("k", "parent").expect("k", None))


class AsyncForks(WithAsyncClient, Forks):
    pass


class Uwsgi(WithClient):
    @mock.patch("aspen_client._mirror.POLL_SECONDS", 0)
    def test_a_mirror_follows_without_a_thread_where_uwsgi_allows_none(self):
        client = empty_node(self).client
        for worker, has_threads in [(0, True), (1, False)]:
            uwsgi = mock.Mock(has_threads=has_threads, masterpid=os.getpid)
            uwsgi.worker_id.return_value = worker
            with (
                mock.patch.dict(sys.modules, uwsgi=uwsgi),
                mock.patch.object(client._cluster, "start") as start,
                client.mirror() as mirror,
            ):
                client.put("k", str(worker))
                self.assertEqual(mirror.current, {"k": str(worker)})
                start.assert_not_called()
