"""Time limits."""

import sys
import time
from collections.abc import Callable
from functools import partial

# Monotonic seconds. On Linux they include a suspend, in which a lock expires.
now: Callable[[], float] = time.monotonic
if sys.platform == "linux":
    now = partial(time.clock_gettime, time.CLOCK_BOOTTIME)


class Deadline:
    def __init__(self, seconds: float) -> None:
        self._at = now() + seconds

    def left(self) -> float:
        return max(self._at - now(), 0)

    def limit(self, seconds: float) -> float:
        """At most `seconds` for the next operation, and never 0."""
        left = self.left()
        if left == 0:
            raise TimeoutError("timed out")
        return min(seconds, left)

    def has_passed(self) -> bool:
        return now() >= self._at
