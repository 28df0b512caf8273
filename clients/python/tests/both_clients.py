"""Runs each test with both clients."""

import asyncio
import inspect
import os
import threading
from collections.abc import AsyncIterator
from unittest import TestCase, mock

from aspen_client import AsyncClient, AsyncLock, AsyncMirror, Client

_loops = {}


def in_loop(function, *arguments, **options):
    """Calls `function` in this process's event loop, and awaits its result."""

    async def call():
        result = function(*arguments, **options)
        return await result if inspect.isawaitable(result) else result

    if os.getpid() not in _loops:
        loop = _loops[os.getpid()] = asyncio.new_event_loop()
        threading.Thread(target=loop.run_forever, daemon=True).start()
    result = asyncio.run_coroutine_threadsafe(call(), _loops[os.getpid()]).result()
    if isinstance(result, (AsyncIterator, AsyncLock, AsyncMirror)):
        return Blocking(result)
    return result


class Blocking:
    """Gives an object for asyncio the interface of its blocking twin."""

    def __init__(self, twin):
        self._twin = twin

    def __getattr__(self, name):
        value = in_loop(getattr, self._twin, name)
        if callable(value):
            return lambda *arguments, **options: in_loop(value, *arguments, **options)
        return value

    def __enter__(self):
        return in_loop(self._twin.__aenter__)

    def __exit__(self, *exception):
        return in_loop(self._twin.__aexit__, *exception)

    def __iter__(self):
        return in_loop(aiter, self._twin)

    def __next__(self):
        try:
            return in_loop(anext, self._twin)
        except StopAsyncIteration:
            raise StopIteration from None


class WithClient(TestCase):
    def connect(self, *arguments, **options):
        return Client(*arguments, **options)


class WithoutPackages(TestCase):
    """`Client` with only the standard library. Put this first among the bases."""

    def run(self, result=None):
        with (
            mock.patch("aspen_client._blocking.HAS_HTTPTOOLS", False),
            mock.patch("aspen_client._json.HAS_ORJSON", False),
        ):
            return super().run(result)


class WithAsyncClient(TestCase):
    """Put this first among the bases of a subclass of the tests."""

    def connect(self, *arguments, **options):
        client = Blocking(AsyncClient(*arguments, **options))
        self.addCleanup(client.close)
        return client
