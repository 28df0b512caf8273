"""What the responses have told a client about the cluster's log."""

from collections import deque

from ._clock import Deadline

# Seconds for which an index serves as the Idempotency-After of new writes. The older it
# is, the sooner the cluster forgets the writes after it.
FRESH = 2
# More than a cluster has members.
KEPT_RUNS = 32


class Observed:
    """interruptions: grows whenever the cluster may have gone back to older data.

    That is so if a watch has lost its node, or if a response comes from a process that
    has not responded before.
    """

    def __init__(self) -> None:
        self._index: tuple[int | None, Deadline] = None, Deadline(0)
        self._runs: deque[str] = deque(maxlen=KEPT_RUNS)
        self.interruptions = 0

    def note_index(self, index: int | None) -> None:
        """The last index counts, not the highest, because data can be put back."""
        self._index = index, Deadline(FRESH)

    def fresh_index(self) -> int | None:
        index, fresh = self._index
        return None if fresh.has_passed() else index

    def note_run(self, run: str | None) -> None:
        # Another thread may add a run during the search.
        if run is not None and run not in self._runs.copy():
            self.interruptions += 1
            self._runs.append(run)
