"""What the responses have told a client about the cluster and its log.

The rule for which cluster a client believes is the same in the Rust library:

1. Before its first request, a client asks all endpoints for their cluster, and fails if
   they differ.
2. Each request names that cluster, so a node of another one does nothing, and the next
   node is asked.
3. A restore gives the cluster a new ID. The client follows once an endpoint of its
   cluster names that ID, and no endpoint names another one.
"""

from collections import deque

from ._clock import Deadline
from ._errors import Refused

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
        self.needs_roll_call = True
        self.cluster: str | None = None
        self.members: set[str] = set()  # The URLs that have named `cluster`.

    def note_cluster(self, url: str, cluster: str) -> bool:
        """Says whether the client believes the cluster that a response names."""
        self.cluster = self.cluster or cluster
        if cluster == self.cluster:
            self.members.add(url)
        return cluster == self.cluster

    def note_roll_call(self, clusters: dict[str, str]) -> None:
        """Applies rules 1 and 3 to the cluster that each URL names."""
        if len(set(clusters.values())) > 1:
            nodes = ", ".join(f"{url} of {id}" for url, id in clusters.items())
            raise Refused(f"the endpoints are nodes of different clusters ({nodes})")
        for url, cluster in clusters.items():
            if cluster != self.cluster and url in self.members:
                self.cluster, self.members = cluster, set()
        for url, cluster in clusters.items():
            self.note_cluster(url, cluster)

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
