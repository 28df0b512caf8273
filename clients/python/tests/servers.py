"""Real nodes, and a proxy that injects faults in front of one."""

import atexit
import functools
import http.client
import http.server
import os
import shutil
import socket
import subprocess
import tempfile
import threading
import time
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from urllib.request import urlopen

from aspen_client import Client

BUILT_NODE = Path(__file__).parent / "../../../target/debug/aspen-node"
# Only turns a hang into a failure.
LONG = 120
TOKEN = "the-token-of-the-tests"
GONE = 410, {}, b'{"error": {"code": "history_gone", "message": "gone"}}'


def until(condition):
    end = time.monotonic() + LONG
    while not condition():
        assert time.monotonic() < end, "the condition never held"
        time.sleep(0.01)


def reserve_address(test):
    """An address that refuses connections until a node listens there."""
    return _reserve(test.addCleanup)


def _reserve(add_cleanup):
    reserved = socket.socket()
    add_cleanup(reserved.close)
    reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    reserved.bind(("127.0.0.1", 0))
    return f"127.0.0.1:{reserved.getsockname()[1]}"


class Node:
    """Runs $NODE_PROGRAM, or the debug build, until all tests have ended."""

    def __init__(self, token=None, records=None):
        self.env = {"ASPEN_TEST_MAX_RECORDS": str(records)} if records else {}
        cleanups = ExitStack()
        atexit.register(cleanups.close)
        # A `TemporaryDirectory` would be removed by a forked child too.
        self.dir = Path(tempfile.mkdtemp())
        cleanups.callback(shutil.rmtree, self.dir)
        self.address = _reserve(cleanups.callback)
        self.peer_address = _reserve(cleanups.callback)
        self.config = f"[http]\nlisten = '{self.address}'\n"
        self.config += f"token = '{token}'\n" if token else ""
        self.config += f"[cluster]\npeer_listen = '{self.peer_address}'\n"
        self.config += "[log]\nfilter = 'error'\n"
        self.own_client = Client(self.address, token=token, timeout=LONG)
        self.process = None
        cleanups.callback(self.stop)

    def launch(self):
        """Starts the node unless it runs, and does not wait for it."""
        if self.process is None:
            (self.dir / "config.toml").write_text(self.config)
            program = Path(os.environ.get("NODE_PROGRAM", BUILT_NODE)).resolve()
            command = [program, "--config", "config.toml", "--data-dir", "data"]
            self.process = subprocess.Popen(command, cwd=self.dir, env=self.env)

    def start(self):
        self.launch()
        self.own_client.count()

    def stop(self):
        if self.process:
            self.process.terminate()
            self.process.wait()
            self.process = None


# Tests share their nodes, because a new node waits 2 s for former members.
_shared_node = functools.cache(Node)


def empty_node(test, token=None, records=None):
    """A running node without keys. Its `client` is of the kind that `test` is for.

    With `records`, the node remembers only so many idempotent writes.
    """
    node = _shared_node(token, records)
    node.start()
    for key in node.own_client.snapshot():
        node.own_client.delete(key)
    node.client = test.connect(node.address, token=token, timeout=LONG)
    return node


@functools.cache
def three_nodes():
    """The members of one cluster. The caller launches them."""
    nodes = dict(enumerate([Node(), Node(), Node()], 1))
    members = "[cluster.initial_members]\n" + "".join(
        f"{number} = {{ peer = '{node.peer_address}', http = '{node.address}' }}\n"
        for number, node in nodes.items()
    )
    for number, node in nodes.items():
        node.config += f"[node]\nid = {number}\n{members}"
    return list(nodes.values())


def skip_with_previous_release(test, node):
    with urlopen(f"http://{node.address}/livez") as response:
        if "Aspen-Cluster" not in response.headers:
            test.skipTest("the node's release is too old")


class Proxy(http.server.ThreadingHTTPServer):
    """Gives each request to `self.rule(request, forward)`.

    The rule returns a status, headers and a body, or None to drop the connection.
    """

    def __init__(self, test, node, rule=lambda request, forward: forward(), tls=None):
        super().__init__(("127.0.0.1", 0), Handler)
        if tls:
            self.socket = tls.wrap_socket(self.socket, server_side=True)
        self.node = node
        self.rule = rule
        self.connections = set()
        self.address = f"127.0.0.1:{self.server_port}"
        self.client = test.connect(self.address, timeout=LONG)
        threading.Thread(target=self.serve_forever, args=[0.02], daemon=True).start()
        test.addCleanup(self.server_close)
        test.addCleanup(self.shutdown)


class Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def handle(self):
        with suppress(OSError, http.client.HTTPException):
            super().handle()

    def forward(self):
        with closing(http.client.HTTPConnection(self.server.node.address)) as node:
            node.request(self.command, self.path, self.body, self.headers)
            response = node.getresponse()
            headers = {
                name.title(): value
                for name, value in response.getheaders()
                if name.startswith("aspen-")
            }
            return response.status, headers, response.read()

    def respond(self):
        self.server.connections.add(self.client_address)
        self.body = self.rfile.read(int(self.headers.get("Content-Length", 0))) or None
        response = self.server.rule(self, self.forward)
        if response is None:
            self.close_connection = True
            return
        status, headers, body = response
        self.send_response_only(status)
        for name, value in ({"Content-Length": len(body)} | headers).items():
            self.send_header(name, str(value))
        self.end_headers()
        self.wfile.write(body)

    do_GET = do_PUT = do_POST = do_DELETE = respond
