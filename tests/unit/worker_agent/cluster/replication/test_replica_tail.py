"""The newest records of a log in the memory of its primary."""

from __future__ import annotations

import tracemalloc

from coordinator.common.model import WallMs
from worker_agent.cluster.replication.progress import TAIL_BYTES_MAX, Tail
from worker_agent.cluster.storage.interface import LogRecord

VALUE_BYTES = 1 << 20


def test_trimmed_large_values_are_released() -> None:
    """Shows that a tail holds no more memory than its bound, however few and large its records are."""
    tail = Tail(0)
    tracemalloc.start()
    try:
        for sequence in range(1, 101):
            tail.append(LogRecord(sequence, 1, WallMs(0), bytes(VALUE_BYTES)))
            tail.trim(sequence)
        held_bytes, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert held_bytes <= TAIL_BYTES_MAX + VALUE_BYTES
    kept = tail.all_from(1)
    assert kept[0].sequence == tail.first
    assert kept[-1].sequence == tail.last == 100
    assert all(len(record.payload) == VALUE_BYTES for record in kept)
