"""A real node, and a proxy that injects faults in front of it."""

import http.client
import http.server
import os
import socket
import subprocess
import tempfile
import threading
from contextlib import closing, suppress
from pathlib import Path

from aspen_client import Client

BUILT_NODE = Path(__file__).parent / "../../../target/debug/aspen-node"
# Only turns a hang into a failure.
LONG = 120


def reserve_address(test):
    """An address that refuses connections until a node listens there."""
    reserved = socket.socket()
    test.addCleanup(reserved.close)
    reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    reserved.bind(("127.0.0.1", 0))
    return f"127.0.0.1:{reserved.getsockname()[1]}"


class Node:
    """Runs $NODE_PROGRAM, or the debug build, until the test ends."""

    def __init__(self, test, token=None):
        directory = tempfile.TemporaryDirectory()
        test.addCleanup(directory.cleanup)
        self.dir = Path(directory.name)
        self.address = reserve_address(test)
        config = f"[http]\nlisten = '{self.address}'\n"
        config += f"token = '{token}'\n" if token else ""
        config += f"[cluster]\npeer_listen = '{reserve_address(test)}'\n"
        config += "[log]\nfilter = 'error'\n"
        (self.dir / "config.toml").write_text(config)
        self.client = Client(self.address, token=token, timeout=LONG)
        test.addCleanup(self.stop)
        self.start()

    def start(self):
        program = Path(os.environ.get("NODE_PROGRAM", BUILT_NODE)).resolve()
        command = [program, "--config", "config.toml", "--data-dir", "data"]
        self.process = subprocess.Popen(command, cwd=self.dir, env={})
        self.client.count()

    def stop(self):
        self.process.terminate()
        self.process.wait()


class Proxy(http.server.ThreadingHTTPServer):
    """Gives each request to `self.rule(request, forward)`.

    The rule returns a status, headers and a body, or None to drop the connection.
    """

    def __init__(self, test, node, rule=lambda request, forward: forward()):
        super().__init__(("127.0.0.1", 0), Handler)
        self.node = node
        self.rule = rule
        self.connections = set()
        self.address = f"127.0.0.1:{self.server_port}"
        self.client = Client(self.address, timeout=LONG)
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
            index = {"Aspen-Index": response.getheader("Aspen-Index", "0")}
            return response.status, index, response.read()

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
