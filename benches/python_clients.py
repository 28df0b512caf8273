#!/usr/bin/env python3
"""Compares the gets per second of tasks with AsyncClient and of threads with Client.

It starts a node of its own, and alternates the clients. It needs aiohttp:

    benches/python_clients.py target/release/aspen-node
"""

import argparse
import asyncio
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parent / "../clients/python"))
sys.dont_write_bytecode = True

from aspen_client import AsyncClient, Client

CONCURRENCY = 64
SECONDS = 3
KEY = "key"
VALUE = "v" * 100


@contextmanager
def reserved_address() -> Iterator[str]:
    with socket.socket() as reserved:
        reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reserved.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{reserved.getsockname()[1]}"


@contextmanager
def running_node(program: Path) -> Iterator[str]:
    with (
        tempfile.TemporaryDirectory() as directory,
        reserved_address() as http,
        reserved_address() as peer,
    ):
        Path(directory, "config.toml").write_text(
            f"http.listen = '{http}'\n"
            f"cluster.peer_listen = '{peer}'\n"
            "log.filter = 'error'\n"
        )
        arguments = ["--config", "config.toml", "--data-dir", "data"]
        command = [str(program.resolve()), *arguments]
        with subprocess.Popen(command, cwd=directory, env={}) as node:
            try:
                yield http
            finally:
                node.terminate()


def rate_of_threads(address: str) -> float:
    def count_gets(_: int) -> int:
        gets = 0
        while time.monotonic() < start + SECONDS:
            assert client.get(KEY) == VALUE
            gets += 1
        return gets

    start = time.monotonic()
    with Client(address) as client, ThreadPoolExecutor(CONCURRENCY) as threads:
        gets = sum(threads.map(count_gets, range(CONCURRENCY)))
        return gets / (time.monotonic() - start)


async def rate_of_tasks(address: str) -> float:
    async def count_gets() -> int:
        gets = 0
        while time.monotonic() < start + SECONDS:
            assert await client.get(KEY) == VALUE
            gets += 1
        return gets

    async with AsyncClient(address) as client:
        start = time.monotonic()
        gets = sum(await asyncio.gather(*(count_gets() for _ in range(CONCURRENCY))))
        return gets / (time.monotonic() - start)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("node", type=Path, help="the program aspen-node")
    parser.add_argument("--rounds", type=int, default=5, help="(default: 5)")
    options = parser.parse_args()
    threads = []
    tasks = []
    with running_node(options.node) as address:
        Client(address).put(KEY, VALUE)
        for _ in range(options.rounds):
            threads.append(rate_of_threads(address))
            tasks.append(asyncio.run(rate_of_tasks(address)))
    for name, rates in [("threads, Client", threads), ("tasks, AsyncClient", tasks)]:
        print(
            f"{CONCURRENCY} {name}: {statistics.median(rates):.0f} gets/s"
            f" (from {min(rates):.0f} to {max(rates):.0f})"
        )


if __name__ == "__main__":
    main()
