"""What a proxy may do with HTTP and TLS, although a node does not."""

import socket
import ssl
import subprocess
import tempfile
import threading
from pathlib import Path
from unittest import mock

from aspen_client import Refused, Unavailable
from both_clients import WithAsyncClient, WithClient, WithoutPackages
from servers import LONG, Proxy, empty_node

OK = b"HTTP/1.1 200 OK\r\n"


def count_of(number):
    return OK + b'content-length: 11\r\n\r\n{"count":%d}' % number


class Connections(WithClient):
    def serve(self, *responses, stays_open=True):
        """A proxy that sends these bytes, one item for each request."""

        def rule(request, forward):
            request.wfile.write(next(remaining))
            if stays_open:
                request.handle_one_request()

        remaining = iter(responses)
        return Proxy(self, None, rule)

    def test_each_way_to_end_a_body_is_understood(self):
        chunks = b'4\r\n{"co\r\n7\r\nunt":1}\r\n0\r\nName: trailer\r\n\r\n'
        proxy = self.serve(
            OK + b"Transfer-Encoding: chunked\r\n\r\n" + chunks,
            b"HTTP/1.1 100 Continue\r\n\r\n"
            + b"HTTP/1.1 102 Processing\r\n\r\n"
            + b"HTTP/1.1 103 Early Hints\r\nLink: </>\r\n\r\n"
            + count_of(2),
        )
        self.assertEqual([proxy.client.count(), proxy.client.count()], [1, 2])
        self.assertEqual(len(proxy.connections), 1)
        proxy = self.serve(b'HTTP/1.0 200 OK\r\n\r\n{"count":3}', stays_open=False)
        self.assertEqual(proxy.client.count(), 3)

    def test_a_body_that_ends_early_is_not_used(self):
        for rest in [
            b'Content-Length: 12\r\n\r\n{"count":1}',
            b'Transfer-Encoding: chunked\r\n\r\nb\r\n{"count":1}\r\n',
        ]:
            proxy = self.serve(OK + rest, count_of(2), stays_open=False)
            self.assertEqual(proxy.client.count(), 2)

    def test_a_second_response_is_not_taken_for_that_of_the_next_request(self):
        client = self.serve(count_of(1) + count_of(2), count_of(3)).client
        self.assertEqual([client.count(), client.count()], [1, 3])

    def test_a_head_without_an_end_is_not_read_to_the_time_limit(self):
        def flood(request, forward):
            request.wfile.write(OK + b"Name: ")
            for _ in range(300):
                sent.append(request.wfile.write(b"v" * (1 << 20)))

        sent = []
        endpoints = [
            Proxy(self, None, flood).address,
            self.serve(count_of(0), count_of(1)).address,
        ]
        self.assertEqual(self.connect(endpoints, timeout=LONG).count(), 1)
        self.assertLess(len(sent), 64)

    def test_a_kept_connection_has_the_time_limit_of_its_present_request(self):
        def rule(request, forward):
            if request.path.startswith(("/livez", "/api/count")):
                return 200, {}, b'{"count":1}'
            ended.wait()

        ended = threading.Event()
        self.addCleanup(ended.set)
        endpoints = [Proxy(self, None, rule).address, empty_node(self).address]
        client = self.connect(endpoints, timeout=100 * LONG)
        send = "aspen_client._cluster.Cluster.send.__kwdefaults__"
        for seconds, call, result in [
            (10 * LONG, client.count, 1),
            (0.1, client.snapshot, {}),
        ]:
            with mock.patch.dict(send, attempt_timeout=seconds):
                self.assertEqual(call(), result)

    def test_a_request_names_the_host_and_the_path_of_its_endpoint(self):
        def rule(request, forward):
            seen.append((request.headers["Host"], request.path))
            return 200, {}, b'{"count":1}'

        seen = []
        address = Proxy(self, None, rule).address
        self.connect(f"http://{address}/aspen/", timeout=LONG).count()
        self.assertEqual(seen, [(address, "/aspen/api/count?prefix=")])


class Tls(WithClient):
    def setUp(self):
        directory = tempfile.TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        self.ca, key = Path(directory.name, "crt"), Path(directory.name, "key")
        command = (
            "openssl req -x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256"
            " -subj /CN=node -addext subjectAltName=DNS:localhost"
        )
        files = ["-out", self.ca, "-keyout", key]
        subprocess.run([*command.split(), *files], check=True, capture_output=True)
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        tls.load_cert_chain(self.ca, key)
        self.proxy = Proxy(self, empty_node(self), tls=tls)
        self.url = f"https://localhost:{self.proxy.server_port}"

    def test_a_connection_carries_large_values_and_is_kept(self):
        client = self.connect(self.url, cacert=self.ca, timeout=LONG)
        value = "v" * (2 << 20)
        client.put("k", value)
        self.assertTrue(client.get("k") == value)
        self.assertEqual(len(self.proxy.connections), 1)

    def test_the_ca_and_the_host_name_are_checked(self):
        for url, ca in [(self.url, None), (f"https://{self.proxy.address}", self.ca)]:
            client = self.connect(url, cacert=ca, timeout=LONG)
            self.assertRaisesRegex(Refused, "check the host name", client.count)
        self.assertFalse(self.proxy.connections)

    def test_a_handshake_that_hangs_sends_no_write(self):
        with socket.create_server(("127.0.0.1", 0)) as hung:
            url = f"https://127.0.0.1:{hung.getsockname()[1]}"
            with self.assertRaises(Unavailable) as raised:
                self.connect(url, cacert=self.ca, timeout=0.2).put("k", "v")
        self.assertFalse(raised.exception.may_have_happened)


class PlainConnections(WithoutPackages, Connections):
    pass


class AsyncConnections(WithAsyncClient, Connections):
    pass


class AsyncTls(WithAsyncClient, Tls):
    pass
