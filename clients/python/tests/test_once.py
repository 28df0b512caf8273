"""Retries of writes that the cluster has forgotten, and nodes that lose their writes."""

import shutil
import threading
from unittest import mock

from aspen_client import HistoryGone, Unavailable
from both_clients import WithAsyncClient, WithClient
from servers import LONG, Proxy, empty_node, until

FEW_RECORDS = 16
FORGOTTEN = 410, {}, b'{"error": {"code": "unconfirmed", "message": "forgotten"}}'


class Once(WithClient):
    def setUp(self):
        self.node = empty_node(self, records=FEW_RECORDS)
        self.client = self.node.client

    def lose_first_response(self, other_writes):
        def rule(request, forward):
            response = forward()
            if request.command == "GET" or is_lost.is_set():
                return response
            is_lost.set()
            for _ in range(other_writes):
                self.node.own_client.put("other", "")
            return None

        is_lost = threading.Event()
        return Proxy(self, self.node, rule).client

    def test_an_update_that_the_cluster_has_forgotten_is_not_applied_again(self):
        self.client.put("n", "0")
        client = self.lose_first_response(FEW_RECORDS + 1)
        with self.assertRaises(Unavailable) as raised:
            client.update("n", lambda old: str(int(old) + 1))
        self.assertTrue(raised.exception.may_have_happened)
        self.assertEqual(raised.exception.code, "unconfirmed")
        self.assertEqual(self.client.get("n"), "1")

    def test_a_new_client_repeats_a_write_although_older_ones_are_forgotten(self):
        for _ in range(FEW_RECORDS + 1):
            self.client.put("other", "")
        self.lose_first_response(3).put("k", "v", expect=None)

    def test_a_first_attempt_whose_index_is_too_old_is_sent_again(self):
        def rule(request, forward):
            if request.command == "PUT" and refusals:
                return refusals.pop()
            return forward()

        refusals = [FORGOTTEN]
        with mock.patch("aspen_client._cluster.FRESH", LONG):
            Proxy(self, self.node, rule).client.put("k", "v")

    def test_mirrors_and_watches_notice_that_a_disk_was_put_back(self):
        def rule(request, forward):
            is_reachable.wait()
            return forward()

        is_reachable = threading.Event()
        is_reachable.set()
        self.addCleanup(is_reachable.set)
        data, copy = self.node.dir / "data", self.node.dir / "copy"
        self.node.stop()
        shutil.copytree(data, copy)
        self.node.start()
        watch = self.client.watch("p/")
        self.client.put("p/lost", "1")
        next(watch)
        with Proxy(self, self.node, rule).client.mirror("p/") as mirror:
            is_reachable.clear()
            self.node.stop()
            shutil.rmtree(data)
            copy.rename(data)
            self.node.start()
            for _ in range(3):
                self.client.put("p/new", "1")
            is_reachable.set()
            until(lambda: mirror.current == {"p/new": "1"})
        self.assertRaises(HistoryGone, next, watch)


class AsyncOnce(WithAsyncClient, Once):
    pass
