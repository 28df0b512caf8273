#!/usr/bin/env python3
"""An application that reloads its configuration from Aspen and elects a leader.

It needs Python 3.11 and nothing else. Start several copies, each with all nodes:

    app.py http://127.0.0.1:8081 http://127.0.0.1:8082 http://127.0.0.1:8083

Every copy follows the keys under config/myapp/. One copy at a time holds the key
leaders/myapp and is the leader. Events go to standard output, errors to standard
error. docs/develop/watches-locks-ttls.md explains the protocol.
"""

import argparse
import http.client
import json
import os
import signal
import socket
import ssl
import sys
import threading
import time
import uuid
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.parse import SplitResult, quote, urlencode, urlsplit

CONFIG_PREFIX = "config/myapp/"
LEADER_KEY = "leaders/myapp"
LEADER_PATH = "/api/kv/" + quote(LEADER_KEY)

# Fractions of the TTL, counted from when the last confirmed write was sent.
RENEW_AT = 0.2
STEP_DOWN_AT = 0.75

# In seconds.
NODE_TIMEOUT = 2  # for one node's response, before the next node is tried
RETRY_FOR = 8  # for further attempts, on all nodes together
RETRY_PAUSE = 0.25
WATCH_WAIT = 10


def report(event: str) -> None:
    """Prints one line, in one piece although several threads call this."""
    print(event.replace("\n", "\\n") + "\n", end="", flush=True)


def warn(error: Exception) -> None:
    print(f"error: {error}\n", end="", file=sys.stderr, flush=True)


class RequestError(Exception):
    """No node served the request, or a node refused it. A write may still happen."""


@dataclass
class Response:
    status: int
    body: Any
    index: int  # the Aspen-Index header of a read


class Client:
    """Sends each request to the same node until it fails, and then to the next."""

    def __init__(
        self, nodes: list[SplitResult], cacert: Path | None, token_file: Path | None
    ) -> None:
        self.nodes = nodes
        self.preferred = 0
        self.tls = ssl.create_default_context(cafile=cacert)
        self.token_file = token_file

    def request(
        self,
        method: str,
        path: str,
        body: object = None,
        *,
        accept: tuple[int, ...] = (200,),
        timeout: float = NODE_TIMEOUT,
    ) -> Response:
        """Returns a response with a status in `accept`, or raises RequestError."""
        headers = {}
        if body is not None:
            headers["Content-Type"] = "application/json"
            # All attempts have the same key, so the write is applied at most once.
            headers["Idempotency-Key"] = f'"{uuid.uuid4()}"'
        give_up_at = time.monotonic() + timeout + RETRY_FOR
        number = self.preferred
        while True:
            node = self.nodes[number]
            try:
                response = self.send(node, method, path, headers, body, timeout)
            except (OSError, http.client.HTTPException, ValueError) as error:
                problem = f"{node.geturl()}: {error}"
            else:
                if response.status in accept:
                    return response
                problem = f"{node.geturl()}: {response.status} {response.body}"
                if response.status < 500 and response.status != 429:
                    raise RequestError(problem)  # Another node would refuse it too.
            self.preferred = number = (number + 1) % len(self.nodes)
            if time.monotonic() >= give_up_at:
                raise RequestError(problem)
            time.sleep(RETRY_PAUSE)

    def send(
        self,
        node: SplitResult,
        method: str,
        path: str,
        headers: dict[str, str],
        body: object,
        timeout: float,
    ) -> Response:
        if self.token_file:
            # Read each time, so that a rotated token needs no restart.
            token = self.token_file.read_text().strip()
            headers = headers | {"Authorization": f"Bearer {token}"}
        # A busy application would keep its connections open.
        connection = (
            http.client.HTTPSConnection(node.netloc, timeout=timeout, context=self.tls)
            if node.scheme == "https"
            else http.client.HTTPConnection(node.netloc, timeout=timeout)
        )
        try:
            payload = None if body is None else json.dumps(body)
            connection.request(method, path, payload, headers)
            response = connection.getresponse()
            index = int(response.getheader("Aspen-Index", "0"))
            return Response(response.status, json.load(response), index)
        finally:
            connection.close()

    def read_prefix(self, prefix: str) -> tuple[dict[str, str], int]:
        """Returns all keys with this prefix, and the index to watch from."""
        query = {"prefix": prefix}
        page = first = self.request("GET", "/api/kv?" + urlencode(query))
        pairs = {}
        while True:
            pairs.update({pair["key"]: pair["value"] for pair in page.body["pairs"]})
            if page.body["next"] is None:
                return pairs, first.index
            query["after"] = page.body["next"]
            page = self.request("GET", "/api/kv?" + urlencode(query))

    def watch(self, after: int, **keys: str) -> Iterator[dict[str, str | None]]:
        """Yields the new values of `key=` or `prefix=`; None means removed.

        Ends if the changes after the index are no longer known. The caller must
        then read the keys again.
        """
        while True:
            query = urlencode({**keys, "after": after, "wait": WATCH_WAIT})
            response = self.request(
                "GET",
                "/api/watch?" + query,
                accept=(200, 400, 410),
                timeout=WATCH_WAIT + NODE_TIMEOUT,
            )
            if response.status != 200:
                return
            yield {it["key"]: it["value"] for it in response.body["changes"]}
            after = response.body["index"]


class Config:
    """Keeps `values` equal to the keys under CONFIG_PREFIX."""

    def __init__(self, client: Client) -> None:
        self.client = client
        self.values: dict[str, str] = {}
        self.loaded = threading.Event()

    def follow(self) -> None:
        while True:
            try:
                pairs, index = self.client.read_prefix(CONFIG_PREFIX)
                self.reload(pairs)
                self.loaded.set()
                for changes in self.client.watch(index, prefix=CONFIG_PREFIX):
                    merged = (pairs | changes).items()
                    pairs = {key: value for key, value in merged if value is not None}
                    self.reload(pairs)
            except RequestError as error:
                warn(error)  # Keep the last known values until the cluster is back.
            time.sleep(1)

    def reload(self, pairs: dict[str, str]) -> None:
        old = self.values
        new = {key.removeprefix(CONFIG_PREFIX): value for key, value in pairs.items()}
        self.values = new  # One assignment, so other threads never see half a batch.
        for name in sorted(old.keys() | new.keys()):
            if name not in new:
                report(f"config {name} removed")
            elif new[name] != old.get(name):
                report(f"config {name}={new[name]}")


class Lease:
    """One attempt to become the leader, and the leadership if it succeeds."""

    def __init__(self, client: Client, ttl: int) -> None:
        self.client = client
        self.ttl = ttl
        # New for each attempt, so that a late request cannot touch a later lease.
        self.holder = f"{socket.gethostname()} {os.getpid()} {uuid.uuid4()}"
        self.sent_at = 0.0  # when the last confirmed write was sent
        self.ended = threading.Event()

    def write(self, expect: str | None) -> int | None:
        """Returns the index of the write, or None if the key is not as expected."""
        # The key lives for at least its TTL from now, however late the response is.
        now = time.monotonic()
        body = {"value": self.holder, "ttl": self.ttl, "expect": expect}
        response = self.client.request("PUT", LEADER_PATH, body, accept=(200, 409))
        if response.status == 409:
            return None
        self.sent_at = now
        return int(response.body["index"])

    def seconds_until(self, fraction: float) -> float:
        return self.sent_at + fraction * self.ttl - time.monotonic()

    def is_held(self) -> bool:
        return not self.ended.is_set() and self.seconds_until(STEP_DOWN_AT) > 0

    def acquire(self) -> int | None:
        """Returns the fencing token, or None if another copy is the leader."""
        token = self.write(expect=None)
        # After a slow response, little may be left of the TTL.
        is_due = token is not None and self.seconds_until(RENEW_AT) <= 0
        if is_due and self.write(expect=self.holder) is None:
            return None
        return token

    def keep_renewing(self) -> None:
        while not self.ended.wait(max(self.seconds_until(RENEW_AT), RETRY_PAUSE)):
            try:
                if self.write(expect=self.holder) is None:
                    self.ended.set()  # The key has expired, or someone changed it.
            except RequestError as error:
                warn(error)

    def release(self) -> None:
        """Deletes the key, unless someone else holds it by now."""
        self.ended.set()
        ours = {"key": LEADER_KEY, "value": self.holder}
        body = {"expect": [ours], "delete": [LEADER_KEY]}
        try:
            response = self.client.request("POST", "/api/kv", body, accept=(200, 409))
        except RequestError as error:
            warn(error)  # The key will expire.
            return
        if response.status == 200:
            report("released")


def work(config: dict[str, str], fencing_token: int) -> None:
    """Put one step of the leader's work here.

    A step must take much less than a quarter of the TTL. Send the fencing token with
    each request to the resource that only the leader may change.
    """
    time.sleep(0.1)


def lead(lease: Lease, fencing_token: int, config: Config) -> None:
    # Renewals have their own thread, so a hung request cannot delay stepping down.
    threading.Thread(target=lease.keep_renewing, daemon=True).start()
    try:
        report(f"leading with fencing token {fencing_token}")
        while lease.is_held():
            work(config.values, fencing_token)
    finally:
        # Stop the work first: another copy takes over as soon as the key is gone.
        report("stepped down")
        lease.release()


def wait_for_vacancy(client: Client) -> None:
    """Returns when the leader's key may be gone."""
    read = client.request("GET", LEADER_PATH, accept=(200, 404))
    if read.status == 404:
        return
    report(f"waiting for {read.body['value']}")
    for changes in client.watch(read.index, key=LEADER_KEY):
        if LEADER_KEY in changes and changes[LEADER_KEY] is None:
            return


def campaign(client: Client, ttl: int, config: Config) -> None:
    while True:
        try:
            wait_for_vacancy(client)
            lease = Lease(client, ttl)
            fencing_token = lease.acquire()
            if fencing_token is not None and lease.is_held():
                lead(lease, fencing_token, config)
        except RequestError as error:
            warn(error)
            time.sleep(1)


def url(text: str) -> SplitResult:
    parts = urlsplit(text)
    if parts.scheme not in ("http", "https") or not parts.hostname or parts.port == 0:
        raise argparse.ArgumentTypeError(f"{text} is not like http://HOST:PORT")
    return parts


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("endpoints", nargs="+", type=url, help="the URL of each node")
    parser.add_argument("--cacert", type=Path, help="CA certificate for https, as PEM")
    parser.add_argument("--token-file", type=Path, help="file that holds the API token")
    parser.add_argument("--ttl", type=int, default=15, help="in seconds (default: 15)")
    options = parser.parse_args()
    for file in (options.cacert, options.token_file):
        if file and not os.access(file, os.R_OK):
            parser.error(f"cannot read {file}")

    client = Client(options.endpoints, options.cacert, options.token_file)
    config = Config(client)
    # SIGTERM raises KeyboardInterrupt, as Ctrl-C does, so lead() releases the key.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        threading.Thread(target=config.follow, daemon=True).start()
        config.loaded.wait()
        campaign(client, options.ttl, config)
    except KeyboardInterrupt:
        pass


if __name__ == "__main__":
    main()
