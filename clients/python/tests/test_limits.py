"""Input that is too large, too slow or malformed, and the largest input that is not."""

import gzip
import json
import os
import ssl
import tempfile
import threading
import time
from contextlib import suppress
from itertools import islice
from pathlib import Path
from unittest import mock

from aspen_client import AspenError, Batch, Conflict, Refused, Unavailable
from both_clients import WithAsyncClient, WithClient, WithoutPackages
from servers import LONG, Proxy, empty_node, until

MIB = 1 << 20
INDEX = {"Aspen-Index": 1}
OK = b"HTTP/1.1 200 OK\r\n"
CHUNKED = OK + b"Transfer-Encoding: chunked\r\n\r\n"
MAX_MESSAGE = 2000


def as_json(body, status=200, headers=INDEX):
    return status, headers, json.dumps(body).encode()


def failure(code, message="", **fields):
    return {"error": {"code": code, "message": message}, **fields}


class Responses(WithClient):
    def serve(self, rule, timeout=LONG):
        """A client of a server that applies `rule` to everything but /livez."""

        def respond(request, forward):
            return (200, INDEX, b"") if request.path == "/livez" else rule(request)

        return self.connect(Proxy(self, None, respond).address, timeout=timeout)

    def error_of(self, kind, call, *arguments):
        with self.assertRaises(kind) as raised:
            call(*arguments)
        self.assertLess(len(str(raised.exception)), MAX_MESSAGE)
        return raised.exception

    def test_deep_json_is_refused(self):
        for status in (200, 500):
            client = self.serve(lambda _, status=status: (status, {}, b"[" * 100_000))
            self.assertFalse(self.error_of(Refused, client.get, "k").may_have_happened)
            error = self.error_of(Refused, client.put, "k", "v")
            self.assertTrue(error.may_have_happened)

    def test_json_with_millions_of_elements_is_not_parsed(self):
        body = b'{"index": 1, "padding": [' + b"0," * (5 * MIB) + b"0]}"
        client = self.serve(lambda _: (200, {}, body))
        self.assertTrue(self.error_of(Refused, client.put, "k", "v").may_have_happened)

    def test_a_response_that_never_ends_is_given_up(self):
        for start, drop in [
            (b"HTTP/1.1 200 ", b"O"),
            (OK + b"Name: ", b"v"),
            (b"", b"HTTP/1.1 100 Continue\r\n\r\n"),
            (OK + b"Content-Length: 99999\r\n\r\n", b" "),
            (CHUNKED + b"1;", b"x"),
            (CHUNKED + b"0\r\nName: ", b"v"),
        ]:
            is_exhausted = threading.Event()

            def drip(request, start=start, drop=drop, is_exhausted=is_exhausted):
                request.wfile.write(start)
                for _ in range(LONG * 20):
                    request.wfile.write(drop)
                    time.sleep(0.05)
                is_exhausted.set()

            with self.subTest(start + drop):
                self.error_of(Unavailable, self.serve(drip, timeout=0.5).get, "k")
                self.assertFalse(is_exhausted.is_set())

    def test_a_huge_body_is_not_read_to_its_end(self):
        length = b"Content-Length: %d\r\n" % (300 * MIB)
        index = b"Aspen-Index: 1\r\n"
        for head, start, most in [
            (OK + length, b"<html>", 64),
            (OK + length + index, b"<html>", 64),
            (OK + length, b'{"index": 1}', 64),
            (OK, b'{"count": 1}', 64),
            (OK + index, b'{"key": "k", "value": "', 200),
            (b"HTTP/1.1 500 Error\r\n", b'{"error": "', 64),
            (b"HTTP/1.1 409 Conflict\r\n" + length, b'{"error": "', 64),
        ]:
            sent = []

            def flood(request, start=head + b"\r\n" + start, sent=sent):
                request.wfile.write(start)
                for _ in range(300):
                    sent.append(request.wfile.write(b" " * MIB))

            with self.subTest(head + start):
                error = self.error_of(Refused, self.serve(flood).put, "k", "v")
                self.assertIn("too large", str(error))
                self.assertEqual(error.may_have_happened, error.status != 409)
                self.assertLess(len(sent), most)

    def test_a_write_goes_on_after_a_huge_error_page(self):
        def rule(request):
            keys.append(request.headers["Idempotency-Key"])
            return responses.pop()

        keys, responses = [], [as_json({"index": 7}), (503, {}, b"x" * (4 * MIB))]
        self.assertEqual(self.serve(rule).put("k", "v"), 7)
        self.assertEqual(len(set(keys)), 1)

    def test_a_body_is_not_decompressed(self):
        def rule(request):
            encodings.append(request.headers["Accept-Encoding"])
            return 200, {"Content-Encoding": "gzip"}, gzip.compress(b'{"count": 1}')

        encodings = []
        self.error_of(Refused, self.serve(rule).count)
        self.assertEqual(encodings, ["identity"])

    def test_a_write_whose_response_has_an_unusable_head_may_have_happened(self):
        for head in [
            b"x" * 60_000 + b"\r\n",
            OK + b"Name: " + b"v" * 100_000 + b"\r\n",
            OK + b"Name: v\r\n" * 1000,
        ]:

            def rule(request, head=head):
                request.wfile.write(head + b"\r\n")

            # The denial ends the call after one round.
            denying = Proxy(self, None, lambda *_: (403, {}, b"")).address
            faulty = self.serve(rule)._cluster.endpoints[0].url
            client = self.connect([faulty, denying], timeout=LONG)
            with self.subTest(head[:30]):
                error = self.error_of(AspenError, client.put, "k", "v")
                self.assertTrue(error.may_have_happened)

    def test_an_error_quotes_only_the_start_of_a_long_text(self):
        long = "x" * 100_000
        for kind, status, body in [
            (Refused, 500, failure("internal", long)),
            (Refused, 500, failure("internal", [long])),
            (Conflict, 409, failure("conflict", long, key=long, current=long)),
        ]:
            client = self.serve(lambda _, it=(body, status): as_json(*it))
            with self.subTest(status):
                self.error_of(kind, client.put, "k", "v")

    def test_an_index_that_is_no_number_is_not_sent_back(self):
        def rule(request, forward):
            if request.path == "/livez":
                return 200, {"Aspen-Index": "9" * 5000}, b""
            return as_json({"index": int("Idempotency-After" in request.headers)})

        self.assertEqual(Proxy(self, None, rule).client.put("k", "v"), 0)

    def test_a_response_of_the_wrong_shape_is_refused(self):
        calls = {
            "get": lambda client: client.get("k"),
            "put": lambda client: client.put("k", "v"),
            "count": lambda client: client.count(),
            "list": lambda client: list(islice(client.list(), 5)),
            "watch": lambda client: client.watch_key("k", after=0).poll(),
        }
        pair = {"key": "k", "value": "v"}
        for name, response in [
            ("get", as_json({"value": 1})),
            ("get", as_json(pair, headers={"Aspen-Index": "9" * 100})),
            ("get", as_json(failure("key_not_found"), 404, {"Aspen-Index": "x"})),
            ("put", as_json({"count": 1})),
            ("put", as_json({"index": 1e999})),
            ("put", as_json({"index": 1 << 64})),
            ("put", as_json(failure("key_not_found"), 404)),
            ("put", as_json(failure("conflict"), 409)),
            ("count", as_json({"count": None})),
            ("list", as_json({"pairs": [1], "next": None})),
            ("list", as_json({"pairs": []})),
            ("list", as_json({"pairs": [pair], "next": "k"})),  # It does not advance.
            ("list", as_json({"pairs": [], "next": "\ud800"})),
            ("watch", as_json({"index": 1, "changes": [pair]})),
            ("watch", as_json({"index": "1", "changes": []})),
            (
                "watch",
                as_json({"index": 1, "changes": [pair | {"key": "?", "index": 1}]}),
            ),
        ]:
            client = self.serve(lambda _, response=response: response)
            with self.subTest((name, response)):
                self.error_of(Refused, calls[name], client)

    def test_a_mirror_reports_an_unusable_response_and_goes_on(self):
        def rule(request):
            if request.path.startswith("/api/kv"):
                return as_json({"pairs": [], "next": None})
            if not is_repaired.is_set():
                return 200, {}, b"[" * 100_000
            change = {"key": "k", "value": "v", "index": 2}
            return as_json({"index": 2, "changes": [change]})

        is_repaired = threading.Event()
        with self.assertLogs("aspen_client"), self.serve(rule).mirror() as mirror:
            until(lambda: mirror.error)
            self.assertIsInstance(mirror.error, Refused)
            is_repaired.set()
            until(lambda: mirror.current == {"k": "v"})

    def test_a_whole_history_of_small_changes_is_read(self):
        count = (17 * MIB) // 112
        index = (1 << 64) - 1
        changes = [{"key": str(n), "value": None, "index": index} for n in range(count)]
        response = as_json({"index": index, "changes": changes})
        write = self.serve(lambda _: response).watch(after=0).poll()
        self.assertEqual(len(write.changes), count)


class LargestResponses(WithClient):
    def setUp(self):
        self.client = empty_node(self).client

    def assert_is_read(self, value):
        self.assertTrue(self.client.get("k") == value)
        self.assertTrue(self.client.snapshot() == {"k": value})
        with self.assertRaises(Conflict) as raised:
            self.client.put("k", "", expect=None)
        self.assertTrue(raised.exception.current == value)

    def test_a_value_of_the_largest_size_is_read(self):
        # In JSON, this is nearly the 16 MiB that a node accepts in a request.
        value = '\\"[\1' * MIB + "{" * (4 * MIB)
        watch = self.client.watch()
        self.client.put("k", value)
        self.assertTrue(next(watch).changes == {"k": value})
        self.assert_is_read(value)

    def test_a_legacy_value_may_be_larger_than_any_write(self):
        value = "v" * (2 * MIB)
        self.client.commit(Batch().put("k", value))
        with mock.patch("aspen_client._response.MAX_WRITTEN_BYTES", MIB):
            self.assert_is_read(value)


class Settings(WithClient):
    def setUp(self):
        directory = tempfile.TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        self.file = Path(directory.name) / "file"

    def pipe(self, pieces):
        """Makes the file a pipe. The event is set if all pieces have been taken."""

        def write():
            with suppress(BrokenPipeError), self.file.open("wb", buffering=0) as file:
                file.writelines(pieces)
                is_exhausted.set()

        is_exhausted = threading.Event()
        self.file.unlink(missing_ok=True)
        os.mkfifo(self.file)
        threading.Thread(target=write, daemon=True).start()
        return is_exhausted

    def test_a_huge_file_is_not_read_to_its_end(self):
        for name in ("token_file", "cacert"):
            is_exhausted = self.pipe([b"x" * MIB] * 32)
            with self.subTest(name):
                with self.assertRaisesRegex((OSError, ValueError), "larger than"):
                    self.connect("https://127.0.0.1:1", **{name: self.file})
                self.assertFalse(is_exhausted.is_set())

    def test_a_token_file_that_has_become_huge_leaves_the_old_token(self):
        self.file.write_text("old")
        token = self.connect("127.0.0.1:1", token_file=self.file)._cluster._token
        self.file.write_text("x" * MIB)
        token.reload()
        self.assertTrue(token.value == "old")

    def test_a_pipe_with_a_ca_takes_the_place_of_the_cas_of_the_system(self):
        self.pipe([])
        with self.assertRaises(OSError):
            self.connect("https://127.0.0.1:1", cacert=self.file)
        cas = ssl.create_default_context().get_ca_certs(binary_form=True)
        if not cas:
            self.skipTest("the system has no bundle of CAs")
        self.pipe(["# Zürich\n".encode(), ssl.DER_cert_to_PEM_cert(cas[0]).encode()])
        client = self.connect("https://127.0.0.1:1", cacert=self.file)
        self.assertEqual(client._cluster.endpoints[0].tls.get_ca_certs(True), cas[:1])

    def test_an_error_quotes_only_the_start_of_a_long_variable(self):
        for name in ("ASPENCTL_ENDPOINTS", "ASPENCTL_CACERT", "ASPENCTL_TOKEN_FILE"):
            names = {
                "ASPENCTL_ENDPOINTS": "https://127.0.0.1:1",
                name: "/" + "x" * 9999,
            }
            with self.subTest(name), mock.patch.dict(os.environ, names):
                with self.assertRaises((OSError, ValueError)) as raised:
                    self.connect()
                self.assertLess(len(str(raised.exception)), MAX_MESSAGE)


class PlainResponses(WithoutPackages, Responses):
    pass


class AsyncResponses(WithAsyncClient, Responses):
    pass


class AsyncLargestResponses(WithAsyncClient, LargestResponses):
    pass
