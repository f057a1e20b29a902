"""Loads for test_heap.py. Each needs a process of its own, and prints one number.

A round of load takes the place of the wait between two checks, so no result depends on a clock.
"""

import asyncio
import gc
import sys
from collections import deque
from collections.abc import Callable
from contextlib import ExitStack, suppress
from unittest.mock import patch
from weakref import ref

import psutil

from coordinator.common.runtime import heap

ROUNDS = 150


class Cycle:
    def __init__(self, load: object = None) -> None:
        self.itself = self
        self.load = load


class _Finished(Exception):
    pass


def run_rounds(work: Callable[[], object], *, round_cpu_s: float, may_pause: bool = True) -> int:
    """Run the policy over `ROUNDS` rounds of work. Return the number of full collections."""
    rounds = 0

    async def next_tick(interval_s: float) -> None:
        nonlocal rounds
        rounds += 1
        if rounds > ROUNDS:
            raise _Finished
        work()

    before = gc.get_stats()[-1]["collections"]
    with (
        patch.object(heap, "next_tick", next_tick),
        patch("time.process_time", lambda: rounds * round_cpu_s),
        suppress(_Finished),
    ):
        asyncio.run(heap.collect_when_due(lambda: may_pause))
    return int(gc.get_stats()[-1]["collections"] - before)


def growth_under_load(create: Callable[[], object]) -> float:
    """Drop old cycles in every round. Return the peak memory of the last third, over that of the first."""
    in_flight: deque[Cycle] = deque(maxlen=2)
    resident_bytes = []

    def work() -> None:
        in_flight.append(Cycle(create()))
        _survivors = [Cycle() for _ in range(5 * heap.YOUNG_OBJECTS)]
        resident_bytes.append(psutil.Process().memory_info().rss)

    run_rounds(work, round_cpu_s=heap.CHECK_INTERVAL_S)
    return max(resident_bytes[-ROUNDS // 3 :]) / max(resident_bytes[: ROUNDS // 3])


def small_objects() -> float:
    return growth_under_load(lambda: [[] for _ in range(10_000)])


def large_buffers() -> float:
    _ballast = [str(number) for number in range(2_000_000)]  # The cycles are few beside these.
    return growth_under_load(lambda: [b"x" * 50_000 for _ in range(200)])


def old_cycles_visited() -> float:
    """Return how many old cycles Python's own collections find."""
    cycles = [Cycle() for _ in range(1_000)]
    watched = [ref(each) for each in cycles]
    gc.collect()
    del cycles
    _kept = [Cycle() for _ in range(200 * heap.YOUNG_OBJECTS)]
    return sum(each() is None for each in watched)


def young_cycles_left() -> float:
    for _ in range(200 * heap.YOUNG_OBJECTS):
        Cycle()
    return gc.collect()


def busy() -> float:
    return run_rounds(lambda: None, round_cpu_s=heap.CHECK_INTERVAL_S)


def quiet() -> float:
    return run_rounds(lambda: None, round_cpu_s=1.5 * heap.WORK_CPU_S / ROUNDS)


def quiet_leader() -> float:
    return run_rounds(lambda: None, round_cpu_s=1.5 * heap.WORK_CPU_S / ROUNDS, may_pause=False)


def without_descriptors() -> float:
    if sys.platform != "win32":
        import resource

        resource.setrlimit(resource.RLIMIT_NOFILE, (64, 64))
    with ExitStack() as files:

        def open_files() -> None:
            with suppress(OSError):
                for _ in range(64):
                    files.enter_context(open(__file__))

        return run_rounds(open_files, round_cpu_s=1.5 * heap.WORK_CPU_S / ROUNDS)


if __name__ == "__main__":
    gc.collect()
    gc.freeze()
    heap.shorten_collections()
    print(globals()[sys.argv[1]]())  # noqa: T201
