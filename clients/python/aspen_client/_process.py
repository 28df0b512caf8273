"""Tells a process from the one that it was forked from.

A child inherits our objects, but not their threads. Their mutexes may be held for ever,
and their sockets are still the parent's. uWSGI forks without Python's hooks, so each
object compares `this_process()` with its owner before it uses any of these.
"""

import os
import sys

Process = tuple[int, int]

# A descendant can get the ID of a process that has exited, so forks are counted too.
_forks = 0


def this_process() -> Process:
    return os.getpid(), _forks


def threads_are_safe() -> bool:
    """False where uWSGI does not let a thread work in the background.

    Its master forks without holding the GIL, so a worker hangs for ever if a thread had
    it just then. And without `enable-threads`, an idle worker never releases the GIL.
    """
    uwsgi = sys.modules.get("uwsgi")
    if uwsgi is None or not hasattr(uwsgi, "worker_id"):
        return True
    is_master = uwsgi.worker_id() == 0 and uwsgi.masterpid() in (0, os.getpid())
    return bool(uwsgi.has_threads) and not is_master


def _count_fork() -> None:
    global _forks
    _forks += 1


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_count_fork)
