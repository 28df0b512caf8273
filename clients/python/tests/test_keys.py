"""Settings, keys, and what a call does when a node fails."""

import datetime
import os
import socket
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

from aspen_client import Batch, Conflict, Denied, Refused, Unavailable
from both_clients import WithAsyncClient, WithClient, WithoutPackages
from servers import LONG, TOKEN, Proxy, empty_node, reserve_address, until


class Settings(WithClient):
    def test_invalid_settings_are_refused_at_once(self):
        for endpoints in [
            "",
            [],
            "ftp://a",
            "a:port",
            "http://",
            "http://u:p@a",
            "http://:p@a",
            "::1",
        ]:
            self.assertRaises(ValueError, self.connect, endpoints)
        self.assertRaises(ValueError, self.connect, "a", token="two\nlines")
        self.assertRaises(ValueError, self.connect, "http://a/api/kv/")
        self.assertRaises(ValueError, self.connect, "a", timeout=0)
        self.assertRaisesRegex(OSError, "no-file", self.connect, "a", cacert="no-file")

    def test_a_token_leaves_the_machine_unencrypted_only_if_the_url_says_so(self):
        client = self.connect("db1, [::1]:81 http://db2:82/", token=TOKEN)
        urls = [endpoint.url for endpoint in client._cluster.endpoints]
        self.assertEqual(urls, ["https://db1:8080", "http://[::1]:81", "http://db2:82"])

    def test_the_environment_names_a_token_file_that_is_read_again(self):
        node = empty_node(self, TOKEN)
        file = node.dir / "token"
        file.write_text("an-outdated-token\n")
        names = {"ASPENCTL_ENDPOINTS": node.address, "ASPENCTL_TOKEN_FILE": str(file)}
        with mock.patch.dict(os.environ, names):
            client = self.connect()
        self.assertRaises(Denied, client.put, "k", "v" * (8 << 20))
        file.write_text(f"\ufeff{TOKEN}\r\n", encoding="utf-8")
        self.assertIsNone(client.get("k"))


class Keys(WithClient):
    def setUp(self):
        self.node = empty_node(self)
        self.client = self.node.client

    def test_any_text_is_a_key_or_a_value(self):
        for key in ["a/../b", "/a//", "a b+c%2F?#&=", "..", "ä\n世界"]:
            self.client.put(key, key + "\0")
            self.assertEqual(self.client.get(key), key + "\0")
            self.assertEqual(list(self.client.list(key)), [(key, key + "\0")])
            self.assertEqual(self.client.count(key), 1)
            self.assertTrue(self.client.delete(key))
            self.assertFalse(self.client.delete(key))
            self.assertIsNone(self.client.get(key))

    def test_a_value_that_is_no_text_is_not_sent(self):
        self.assertRaises(UnicodeError, self.client.put, "k", "\ud800")
        for value in (b"v", datetime.date.min):
            self.assertRaises(TypeError, self.client.put, "k", value)

    def test_a_failed_condition_writes_nothing_and_names_the_value(self):
        self.client.put("k", "", expect=None)
        for write in [
            lambda: self.client.put("k", "2", expect=None),
            lambda: self.client.delete("k", expect="other"),
            lambda: self.client.commit(Batch().put("new", "1").expect("k", None)),
        ]:
            with self.assertRaises(Conflict) as raised:
                write()
            self.assertEqual(
                (raised.exception.key, raised.exception.current), ("k", "")
            )
        self.assertEqual(self.client.snapshot(), {"k": ""})
        self.assertTrue(self.client.delete("k", expect=""))

    def test_updates_from_several_threads_are_all_counted_and_keep_the_ttl(self):
        def increment(_):
            return int(self.client.update("n", lambda old: str(int(old) + 1)))

        self.client.put("n", "0", ttl=3600)
        with ThreadPoolExecutor(4) as threads:
            self.assertCountEqual(threads.map(increment, range(40)), range(1, 41))
        read = self.node.own_client._cluster.request("GET", "/api/kv/n")
        self.assertEqual(read.body["ttl"], 3600)

    def test_a_body_over_the_limit_is_refused(self):
        with self.assertRaises(Refused) as raised:
            self.client.put("k", "v" * (17 << 20))
        self.assertEqual(raised.exception.code, "body_too_large")

    def test_an_idempotency_key_is_the_time_and_a_random_number(self):
        def rule(request, forward):
            if request.command == "PUT":
                names.append(request.headers["Idempotency-Key"])
            return forward()

        names = []
        client = Proxy(self, self.node, rule).client
        with mock.patch.object(time, "time_ns", return_value=0xABC * 10**6):
            for _ in range(2):
                client.put("k", "v")
        self.assertEqual(len(set(names)), 2)
        for name in names:
            self.assertRegex(name, '^"000000000abc[0-9a-f]{32}"$')

    def test_none_is_no_prefix(self):
        for call in (self.client.count, self.client.snapshot, self.client.watch):
            self.assertRaises(TypeError, call, None)

    def test_a_wrong_scheme_is_named_and_not_retried(self):
        def send_tls_alert(request, forward):
            request.wfile.write(b"\x15\x03\x03\x00\x02\x022")

        with_tls = self.connect(f"https://{self.node.address}", timeout=LONG)
        self.assertRaisesRegex(Refused, "use http://$", with_tls.put, "k", "v")
        plain = Proxy(self, self.node, send_tls_alert).client
        self.assertRaisesRegex(Refused, "use https://$", plain.put, "k", "v")

    def test_a_connection_is_kept(self):
        proxy = Proxy(self, self.node, lambda *_: (200, {}, b'{"count": 3}'))
        self.assertEqual([proxy.client.count() for _ in range(3)], [3, 3, 3])
        self.assertEqual(len(proxy.connections), 1)

    def test_a_write_whose_response_is_lost_cut_or_late_is_applied_once(self):
        ended = threading.Event()
        self.addCleanup(ended.set)

        def lose(request, forward):
            forward()

        def cut(request, forward):
            return 200, {"Content-Length": 999, "Connection": "close"}, forward()[2]

        def hang(request, forward):
            ended.wait()

        faulty = [Proxy(self, self.node, rule).address for rule in (lose, cut, hang)]
        endpoints = [reserve_address(self), *faulty, self.node.address]
        watch = self.client.watch()
        index = self.connect(endpoints, timeout=LONG).put("k", "v", expect=None)
        self.assertEqual(next(watch).index, index)
        self.assertIsNone(watch.poll())

    def test_an_error_says_whether_the_write_may_have_happened(self):
        def doubt(kind, endpoints, timeout):
            with self.assertRaises(kind) as raised:
                self.connect(endpoints, timeout=timeout).put("k", "v")
            return raised.exception.may_have_happened

        silent = Proxy(self, self.node, lambda *_: None).address
        denying = Proxy(self, self.node, lambda *_: (403, {}, b"")).address
        self.assertFalse(doubt(Unavailable, [reserve_address(self)], 0.5))
        self.assertFalse(doubt(Denied, [denying], LONG))
        self.assertTrue(doubt(Denied, [silent, denying], LONG))

    def test_a_write_is_in_doubt_if_its_node_dies_before_it_responds(self):
        def die(request, forward):
            if request.command == "GET":
                return forward()
            proxy.shutdown()
            proxy.socket.shutdown(socket.SHUT_RDWR)  # Refuses, but keeps the port.

        proxy = Proxy(self, self.node, die)
        denying = Proxy(self, self.node, lambda *_: (403, {}, b"")).address
        with self.assertRaises(Denied) as raised:
            self.connect([proxy.address, denying], timeout=LONG).put("k", "v")
        self.assertTrue(raised.exception.may_have_happened)

    @mock.patch("aspen_client._cluster.ATTEMPT_TIMEOUT", LONG)
    def test_a_hung_node_gets_only_its_share_of_the_time_limit(self):
        with socket.create_server(("127.0.0.1", 0)) as hung:
            others = [self.node.address] * (LONG - 1)
            endpoints = [f"127.0.0.1:{hung.getsockname()[1]}", *others]
            client = self.connect(endpoints, timeout=LONG)
            self.assertEqual(client.count(), 0)

    @mock.patch("aspen_client._cluster.Cluster.send_to")
    def test_each_repetition_of_a_slow_write_waits_longer(self, send_to):
        async def take_5_seconds(endpoint, request, deadline, attempt_timeout, wait):
            if attempt_timeout < 5:
                raise endpoint.no_response(TimeoutError()) from TimeoutError()
            return mock.Mock(body={"index": 7})

        send_to.side_effect = take_5_seconds
        client = self.connect([self.node.address] * 5, timeout=LONG)
        self.assertEqual(client.put("k", "v"), 7)
        self.assertEqual([call.args[3] for call in send_to.call_args_list], [2, 4, 8])

    def test_the_response_of_another_server_is_not_a_missing_key(self):
        for response in [(404, {}, b"<html>"), (200, {}, b"{}"), (200, {}, b"[1]")]:
            proxy = Proxy(self, self.node, lambda *_, response=response: response)
            self.assertRaises(Refused, proxy.client.get, "k")
            self.assertRaises(Refused, proxy.client.delete, "k")


@mock.patch("aspen_client._names.FRESH", 0)
class Names(WithClient):
    """Each request needs a new connection. No real lookup is made."""

    def setUp(self):
        def close_connection(request, forward):
            return 200, {"Connection": "close"}, b'{"count": 3}'

        self.port = Proxy(self, None, close_connection).server_port
        self.client = self.connect(f"node.invalid:{self.port}", timeout=LONG)
        self.ended = threading.Event()
        self.addCleanup(self.ended.set)

    def dns(self, lookup):
        return mock.patch("socket.getaddrinfo", side_effect=lookup)

    def succeed(self, *_, **__):
        return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", ("127.0.0.1", 0))]

    def hang(self, *_, **__):
        self.ended.wait()
        raise socket.gaierror

    def test_the_last_addresses_are_used_while_lookups_fail_or_hang(self):
        with self.dns(None) as dns:
            for dns.side_effect in (self.succeed, socket.gaierror, self.hang):
                self.assertEqual(self.client.count(), 3)

    def test_a_name_is_looked_up_again_for_a_new_connection(self):
        looked_up = threading.Semaphore(0)
        with self.dns(lambda *_, **__: looked_up.release() or self.succeed()):
            for _ in range(2):
                self.client.count()
                self.assertTrue(looked_up.acquire(timeout=LONG))

    def test_a_spare_endpoint_is_looked_up_before_it_is_needed(self):
        def lookup(host, *_, **__):
            if host == "spare.invalid" and failures:
                raise failures.pop()
            return self.succeed()

        def has_spare_address():
            self.assertEqual(client.count(), 1)
            return client._cluster.endpoints[1].name._addresses

        failures = [socket.gaierror()]
        used = Proxy(self, None, lambda *_: (200, {}, b'{"count": 1}'))
        endpoints = [f"used.invalid:{used.server_port}", f"spare.invalid:{self.port}"]
        client = self.connect(endpoints, timeout=LONG)
        with (
            self.dns(lookup) as dns,
            mock.patch("aspen_client._cluster.ATTEMPT_TIMEOUT", LONG),
        ):
            until(has_spare_address)
            dns.side_effect = socket.gaierror
            used.rule = lambda *_: None
            self.assertEqual(client.count(), 3)

    def test_a_lookup_that_hangs_leaves_time_for_the_next_endpoint(self):
        endpoints = [f"{host}:{self.port}" for host in ("node.invalid", "127.0.0.1")]
        with (
            self.dns(self.hang),
            mock.patch("aspen_client._cluster.ATTEMPT_TIMEOUT", 0.1),
        ):
            self.assertEqual(self.connect(endpoints, timeout=LONG).count(), 3)


class PlainKeys(WithoutPackages, WithClient):
    """The tests of `Keys` that depend on the parsers."""

    setUp = Keys.setUp
    test_text = Keys.test_any_text_is_a_key_or_a_value
    test_no_text = Keys.test_a_value_that_is_no_text_is_not_sent
    test_large_body = Keys.test_a_body_over_the_limit_is_refused
    test_scheme = Keys.test_a_wrong_scheme_is_named_and_not_retried


class AsyncSettings(WithAsyncClient, Settings):
    pass


class AsyncKeys(WithAsyncClient, Keys):
    pass


class AsyncNames(WithAsyncClient, Names):
    pass
