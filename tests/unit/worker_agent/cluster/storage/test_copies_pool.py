"""The thread for copies stands back behind the other threads of its worker, which serve users."""

import os
import sys
import threading

import pytest

from worker_agent.cluster.storage.pools import COPIES_NICE, make_copies_pool


@pytest.mark.skipif(sys.platform != "linux", reason="only on Linux has each thread a priority of its own")
def test_only_the_copy_thread_has_low_priority() -> None:
    """Only that thread gets nicer, by so much as is said, whatever the worker itself began with."""

    def nice() -> int:
        return os.getpriority(os.PRIO_PROCESS, threading.get_native_id())

    before = nice()
    with make_copies_pool() as pool:
        assert pool.submit(nice).result() == min(before + COPIES_NICE, 19)
    assert nice() == before


def test_copy_thread_works_if_its_priority_cannot_be_set(monkeypatch: pytest.MonkeyPatch) -> None:
    """A sandbox that refuses the call costs the priority, not the thread."""

    def refuse(which: int, who: int, priority: int) -> None:
        raise PermissionError(1, "Operation not permitted")

    monkeypatch.setattr(os, "setpriority", refuse)
    with make_copies_pool() as pool:
        assert pool.submit(lambda: "made").result() == "made"
