"""Garbage collection pauses in the master process."""

from __future__ import annotations

import asyncio
import gc
from collections.abc import Iterator
from types import SimpleNamespace

import pytest

from coordinator.server import main
from tests.support.waiting import WAIT_S


@pytest.fixture(autouse=True)
def as_before() -> Iterator[None]:
    """Restore the garbage collector's settings after each test."""
    thresholds = gc.get_threshold()
    yield
    gc.unfreeze()
    gc.set_threshold(*thresholds)


def test_automatic_gc_never_runs_a_full_collection() -> None:
    """Automatic collections scan only young objects, however many long-lived ones are allocated."""
    main._shorten_collections()
    assert gc.get_freeze_count() > 10_000
    seen: list[int] = []

    def note(phase: str, details: dict[str, int]) -> None:
        if phase == "start":
            seen.append(details["generation"])

    gc.callbacks.append(note)
    try:
        kept = [[number] for number in range(20 * main.GC_THRESHOLD_0)]
    finally:
        gc.callbacks.remove(note)
    assert len(kept) == 20 * main.GC_THRESHOLD_0
    assert set(seen) == {0, 1}


@pytest.mark.parametrize("leads", [False, True])
async def test_only_followers_run_full_gc(leads: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """A follower runs full collections; a leader does not."""
    monkeypatch.setattr(main, "COLLECT_ALL_S", 0.001)
    collected = asyncio.Event()
    monkeypatch.setattr(gc, "collect", collected.set)
    asked = 0

    class Role(SimpleNamespace):
        @property
        def leads(self) -> bool:
            nonlocal asked
            asked += 1
            return leads

    task = asyncio.create_task(main._collect_all(Role()))  # type: ignore[arg-type]
    async with asyncio.timeout(WAIT_S):
        while asked < 3 and not collected.is_set():  # noqa: ASYNC110 - the end of a look is no event
            await asyncio.sleep(0.001)
    task.cancel()
    assert collected.is_set() is not leads
