"""Looks a host name up, and outlasts a failure of DNS.

Only a new connection needs the addresses. The last ones stay in use while lookups fail
or hang. A spare node is needed when it may be too late to ask, so its name is looked up
in advance. A lookup cannot be interrupted, so it runs in a thread, one at a time.
"""

import ipaddress
import socket
import threading
from collections.abc import Awaitable, Callable
from contextlib import suppress

from ._clock import Deadline
from ._process import this_process, threads_are_safe

# Seconds for which the result of a lookup is used without another one.
FRESH = 1
# Seconds after which a client that is in use looks up a name that it has not needed.
SPARE_FRESH = 30
# Seconds by which a lookup may delay a connection that has earlier addresses to use.
REFRESH_WAIT = 0.1
# Seconds between two checks whether a lookup has ended.
CHECK_PAUSE = 0.005


def family_of(address: str) -> socket.AddressFamily:
    return socket.AF_INET6 if ":" in address else socket.AF_INET


class Name:
    def __init__(self, host: str) -> None:
        self._host = host
        self._addresses: list[str] = []
        self._lookup: Lookup | None = None
        self._next_prefetch = Deadline(0)
        self._is_literal = False
        with suppress(ValueError):
            self._addresses = [str(ipaddress.ip_address(host))]
            self._is_literal = True

    def prefetch(self) -> None:
        """Starts a lookup if one is due, and does not wait for it."""
        if self._is_literal or not self._next_prefetch.has_passed():
            return
        if threads_are_safe():
            self._next_prefetch = Deadline(FRESH)
            self._current_lookup()

    async def resolve(
        self, seconds: float, sleep: Callable[[float], Awaitable[None]]
    ) -> list[str]:
        """Returns the IP addresses within `seconds`, or raises OSError."""
        if self._is_literal:
            return self._addresses
        lookup = self._current_lookup()
        if self._addresses:
            seconds = min(seconds / 2, lookup.worth_waiting.left())
        end = Deadline(seconds)
        while lookup.fresh is None and not end.has_passed():
            await sleep(CHECK_PAUSE)
        if not self._addresses:
            raise lookup.error or TimeoutError("its name is not resolved in time")
        return self._addresses

    def _current_lookup(self) -> "Lookup":
        lookup = self._lookup
        if lookup and lookup.process == this_process():
            if lookup.fresh is None:
                return lookup
            if self._addresses and not lookup.fresh.has_passed():
                return lookup
        lookup = self._lookup = Lookup()
        thread = threading.Thread(
            target=self._look_up, args=[lookup], name="aspen-lookup", daemon=True
        )
        try:
            thread.start()
        except RuntimeError:  # No thread can be started, as in an `atexit` function.
            self._look_up(lookup)
        return lookup

    def _look_up(self, lookup: "Lookup") -> None:
        try:
            found = socket.getaddrinfo(self._host, None, type=socket.SOCK_STREAM)
            self._addresses = [str(address[0]) for *_, address in found]
            self._next_prefetch = Deadline(SPARE_FRESH)
        except OSError as error:
            lookup.error = error
        except UnicodeError as error:  # A label is empty or too long.
            lookup.error = OSError(f"invalid host name: {error}")
        finally:
            lookup.fresh = Deadline(FRESH)


class Lookup:
    def __init__(self) -> None:
        self.process = this_process()
        self.worth_waiting = Deadline(REFRESH_WAIT)
        self.error: OSError | None = None
        self.fresh: Deadline | None = None  # None until the lookup has ended
