"""Whom a client believes when its endpoints disagree."""

import shutil
import threading
from unittest import mock

from aspen_client import AspenError, Batch, HistoryGone, Refused
from aspen_client._cluster import Cluster
from both_clients import WithAsyncClient, WithClient
from servers import LONG, Proxy, empty_node, skip_with_previous_release

FEW_RECORDS = 16
NO_LEADER = 503, {}, b'{"error": {"code": "no_leader", "message": "cut off"}}'


class Endpoints(WithClient):
    def setUp(self):
        self.node = empty_node(self, records=FEW_RECORDS)
        self.stranger = empty_node(self)
        skip_with_previous_release(self, self.node)
        # A node on a busy machine must not miss the roll call.
        patience = mock.patch("aspen_client._cluster.ROLL_CALL_TIMEOUT", LONG)
        patience.start()
        self.addCleanup(patience.stop)

    def test_a_first_endpoint_that_is_cut_off_makes_no_write_fail(self):
        def cut_off(request, forward):
            if request.path != "/livez":
                return NO_LEADER
            status, headers, body = forward()
            return status, headers | {"Aspen-Index": 1, "Aspen-Behind": "true"}, body

        for _ in range(2 * FEW_RECORDS):
            self.node.client.put("other", "")
        endpoints = [Proxy(self, self.node, cut_off).address, self.node.address]
        self.connect(endpoints, timeout=LONG).put("k", "v")

    def test_a_balancer_is_asked_again_for_a_node_that_is_not_behind(self):
        def first_cut_off(request, forward):
            if request.path != "/livez":
                return refusals.pop() if refusals else forward()
            status, headers, body = forward()
            return status, headers | (behind.pop() if behind else {}), body

        behind, refusals = [{"Aspen-Index": 1, "Aspen-Behind": "true"}], [NO_LEADER]
        for _ in range(2 * FEW_RECORDS):
            self.node.client.put("other", "")
        Proxy(self, self.node, first_cut_off).client.put("k", "v")

    def test_endpoints_of_two_clusters_are_refused_before_any_write(self):
        client = self.connect([self.node.address, self.stranger.address], timeout=LONG)
        for _ in range(2):
            self.assertRaisesRegex(Refused, "different clusters", client.put, "k", "v")
        self.assertEqual(
            [self.node.client.count(), self.stranger.client.count()], [0, 0]
        )

    def test_the_roll_call_asks_the_endpoints_side_by_side(self):
        def with_the_other(request, forward):
            if request.path == "/livez":
                both_asked.wait(LONG)
            return forward()

        both_asked = threading.Barrier(2)
        nodes = [self.node, self.stranger]
        endpoints = [Proxy(self, node, with_the_other).address for node in nodes]
        client = self.connect(endpoints, timeout=LONG)
        self.assertRaisesRegex(Refused, "different clusters", client.put, "k", "v")

    def test_a_roll_call_without_answers_leaves_each_endpoint_its_share(self):
        def silent_in_roll_call(request, forward):
            if request.path == "/livez":
                over.wait()
            return forward()

        over = threading.Event()
        self.addCleanup(over.set)
        endpoints = [Proxy(self, self.node, silent_in_roll_call).address for _ in "ab"]
        client = self.connect(endpoints, timeout=4)
        with mock.patch.object(Cluster, "send_to", side_effect=EOFError) as send_to:
            self.assertRaises(EOFError, client.get, "k")
        _, _, _, share, _ = send_to.call_args.args
        # The roll call takes a quarter of the time limit.
        self.assertGreater(share, 3 / len(endpoints))

        # A caller with a short limit of its own would never get past a second one.
        with mock.patch.object(Cluster, "_ask_all", side_effect=EOFError):
            self.assertIsNone(client.get("k"))

    def test_a_client_follows_a_restore_only_once_its_endpoints_agree(self):
        first, second = Proxy(self, self.node), Proxy(self, self.node)
        client = self.connect([first.address, second.address], timeout=LONG)
        client.put("k", "old")
        first.node = self.stranger
        client.put("k", "still in the old cluster")
        self.assertEqual(self.stranger.client.count(), 0)
        second.node = self.stranger
        client.put("k", "restored")
        self.assertEqual(self.stranger.client.get("k"), "restored")

    def test_a_client_does_not_fail_over_to_a_stranger(self):
        own = Proxy(self, self.node)
        foreign = Proxy(self, self.stranger, lambda request, forward: None)
        client = self.connect([foreign.address, own.address], timeout=2)
        client.put("k", "own")
        own.rule, foreign.rule = foreign.rule, own.rule
        self.assertRaises(AspenError, client.put, "k", "lost")
        self.assertEqual(self.stranger.client.count(), 0)

    def test_a_watch_without_a_change_notices_that_a_disk_was_put_back(self):
        data, copy = self.node.dir / "data", self.node.dir / "earlier"
        self.node.stop()
        shutil.copytree(data, copy)
        self.node.start()
        self.node.client.put("quiet", "lost")
        watch = self.node.client.watch("quiet")
        self.node.stop()
        shutil.rmtree(data)
        copy.rename(data)
        self.node.start()
        for _ in range(9):
            self.node.client.put("other", "")
        self.assertRaises(HistoryGone, watch.poll, 1)

    @mock.patch("aspen_client._listing.PAGE_PAIRS", 1)
    def test_the_pages_of_a_stale_snapshot_come_from_one_node(self):
        def round_robin(request, forward):
            requests.append(request.path)
            status, headers, body = forward()
            if len(requests) % 2 == 0:
                headers |= {"Aspen-Run": "2-1", "Aspen-Index": 1}
                body = body.replace(b"new", b"old")
            return status, headers, body

        requests = []
        self.node.client.commit(Batch().put("a", "new").put("b", "new"))
        snapshot = Proxy(self, self.node, round_robin).client.snapshot(stale=True)
        self.assertEqual(snapshot, {"a": "new", "b": "new"})

    def test_a_ttl_that_is_no_number_stores_no_permanent_key(self):
        for ttl in (float("nan"), float("inf")):
            self.assertRaises(ValueError, self.node.client.put, "k", "v", ttl=ttl)
            self.assertRaises(ValueError, Batch().put, "k", "v", ttl=ttl)


class AsyncEndpoints(WithAsyncClient, Endpoints):
    pass
