#!/usr/bin/env python3
"""An application that reloads its configuration from Aspen and elects a leader.

Start several copies, each with all nodes:

    app.py http://127.0.0.1:8081 http://127.0.0.1:8082 http://127.0.0.1:8083

Every copy follows the keys under config/myapp/. One copy at a time holds the key
leaders/myapp and is the leader. Events go to standard output, errors to standard error.
"""

import argparse
import signal
import sys
import threading
import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

# Finds the library that comes with this example, unless it is installed.
sys.path.append(str(Path(__file__).resolve().parent / "../../clients/python"))
sys.dont_write_bytecode = True

from aspen_client import AspenError, Client, Mirror

CONFIG_PREFIX = "config/myapp/"
LEADER_KEY = "leaders/myapp"


def report(event: str) -> None:
    """Prints one line, in one piece although two threads call this."""
    print(event.replace("\n", "\\n") + "\n", end="", flush=True)


def report_changes(config: Mirror) -> None:
    old: Mapping[str, str] = {}
    for new in config:
        for key in sorted(old.keys() | new.keys()):
            name = key.removeprefix(CONFIG_PREFIX)
            if key not in new:
                report(f"config {name} removed")
            elif new[key] != old.get(key):
                report(f"config {name}={new[key]}")
        old = new


def work(config: Mapping[str, str], fencing_token: int) -> None:
    """One step of the leader's work. It must take less than a quarter of the TTL."""
    time.sleep(0.1)


def lead_once(client: Client, ttl: int, config: Mirror) -> None:
    if holder := client.get(LEADER_KEY):
        report(f"waiting for {holder}")
    with client.lock(LEADER_KEY, ttl=ttl) as lock:
        try:
            report(f"leading with fencing token {lock.fencing_token}")
            while lock.is_held():
                work(config.current, lock.fencing_token)
        finally:
            report("stepped down")
            if lock.release():
                report("released")


def run(client: Client, ttl: int) -> None:
    config = None
    while True:
        try:
            if config is None:
                config = client.mirror(CONFIG_PREFIX)
                threading.Thread(
                    target=report_changes, args=[config], daemon=True
                ).start()
            lead_once(client, ttl, config)
        except AspenError as error:
            print(f"error: {error}", file=sys.stderr)
            time.sleep(1)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("endpoints", nargs="+", help="the URL of each node")
    parser.add_argument("--cacert", help="CA certificate for https, as PEM")
    parser.add_argument("--token-file", help="file that holds the API token")
    parser.add_argument("--ttl", type=int, default=15, help="in seconds (default: 15)")
    options = parser.parse_args()
    # SIGTERM raises KeyboardInterrupt, as Ctrl-C does, so the lock is released.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        client = Client(
            options.endpoints, cacert=options.cacert, token_file=options.token_file
        )
        with suppress(KeyboardInterrupt):
            run(client, options.ttl)
    except (ValueError, OSError) as error:
        parser.error(str(error))


if __name__ == "__main__":
    main()
