"""Reads and mirrors that begin in a cluster which has lost its quorum."""

from unittest import mock

from aspen_client import Batch, Client, Unavailable
from both_clients import WithAsyncClient, WithClient
from servers import LONG, Proxy, three_nodes, until

OLD = dict.fromkeys(["p/a", "p/b", "p/c", "p/d", "p/e"], "old")
NEW = dict.fromkeys(OLD, "new")


@mock.patch("aspen_client._listing.PAGE_PAIRS", 2)
class WithoutQuorum(WithClient):
    def setUp(self):
        """Only `ahead` runs, and has the new values. `behind` has missed them."""
        self.ahead, self.behind, third = nodes = three_nodes()
        self.endpoints = [node.address for node in reversed(nodes)]
        self.writer = Client(self.endpoints, timeout=LONG)
        for node in nodes:
            node.launch()
        self.write(OLD)
        self.behind.own_client.count()
        self.behind.stop()
        self.write(NEW)
        self.ahead.own_client.count()
        third.stop()

    def write(self, values):
        batch = Batch()
        for key, value in values.items():
            batch.put(key, value)
        self.writer.commit(batch)

    def test_a_service_starts_with_stale_keys_and_its_mirror_catches_up(self):
        def change_nodes_after_one_page(request, forward):
            if "after=" in request.path and proxy.node is self.ahead:
                self.ahead.stop()
                self.behind.launch()
                proxy.node = self.behind
            return forward()

        proxy = Proxy(self, self.ahead, change_nodes_after_one_page)
        self.assertEqual(proxy.client.snapshot("p/", stale=True), OLD)

        client = self.connect(self.endpoints, timeout=LONG)
        self.assertEqual(client.get("p/a", stale=True), "old")
        self.assertIsNone(client.get("p/missing", stale=True))
        self.assertEqual(list(client.list("p/", stale=True)), list(OLD.items()))
        impatient = self.connect(self.endpoints, timeout=0.3)
        self.assertRaises(Unavailable, impatient.get, "p/a")

        with self.assertLogs("aspen_client") as log:
            mirror = client.mirror("p/", stale=True)
            self.addCleanup(mirror.close)
            self.assertIsInstance(mirror.error, Unavailable)
            until(lambda: log.records)
        copies = iter(mirror)
        self.assertEqual(next(copies), OLD)
        self.ahead.launch()
        self.assertEqual(next(copies), NEW)
        until(lambda: mirror.error is None)
        self.write({"p/a": "newest"})
        self.assertEqual(next(copies), NEW | {"p/a": "newest"})

    def test_a_node_without_data_leaves_stale_reads_to_the_others(self):
        def is_waiting_for_data():
            try:
                alone.get("p/a", stale=True)
            except Unavailable as error:
                return "not received the cluster's data" in str(error)
            self.fail("a node without data has answered")

        empty = three_nodes.__wrapped__()[0]
        self.addCleanup(empty.stop)
        empty.launch()
        alone = self.connect(empty.address, timeout=0.3)
        until(is_waiting_for_data)
        client = self.connect([empty.address, self.ahead.address], timeout=LONG)
        self.assertEqual(client.snapshot("p/", stale=True), NEW)


class AsyncWithoutQuorum(WithAsyncClient, WithoutQuorum):
    pass
