"""Decide which workers a machine runs beside its first, and save their list, the *roster*.

Invariant: a worker is on the roster from before its first start until the masters have removed it. So every start runs
all workers that may hold data, whatever the number asked for. An id is never used again, because a removal revokes it.
"""

from __future__ import annotations

import json
import secrets
from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace
from itertools import count
from pathlib import Path

from coordinator.common.runtime.files import make_private_directory, read_if_exists, write_durably

ROSTER_NAME = "_workers.json"
"""The name of the roster's file in the data directory. It is not a valid daemon id, so no daemon's directory has it."""
CORES_PER_WORKER = 4
"""The CPU cores per worker in the default worker count. One worker keeps about three handler processes busy."""
WORKER_MEMORY_BYTES_MIN = 1 << 30
WORKERS_MAX = 24
"""The most workers that one machine can be configured to run.

Each worker adds its own offset to the first worker's ports, and that worker's gRPC and peer ports are 50 apart. This
leaves room for 24 active workers, plus 24 that are still being drained for removal.
"""


@dataclass(frozen=True, slots=True)
class FurtherWorker:
    """A worker other than the machine's first."""

    id: str
    port_offset: int
    is_retiring: bool = False
    """Whether the worker is being removed, and runs only to hand off its shards. It never returns to service."""


def default_worker_count(cores: float, memory_bytes: float) -> int:
    """Return how many workers suit a machine."""
    by_cores = int(cores / CORES_PER_WORKER + 0.5)
    by_memory = int(memory_bytes // WORKER_MEMORY_BYTES_MIN)
    return max(1, min(by_cores, by_memory, WORKERS_MAX))


def resized(roster: Sequence[FurtherWorker], worker_count: int, first_id: str) -> list[FurtherWorker]:
    """Return the roster with workers added or marked as retiring, so that the machine has `worker_count` active ones.

    That count includes the machine's first worker, `first_id`, which is not on the roster.
    """
    further_count = worker_count - 1
    staying = [each for each in roster if not each.is_retiring][:further_count]
    retiring = [replace(each, is_retiring=True) for each in roster if each not in staying]
    taken = {each.port_offset for each in roster}
    free_offsets = (offset for offset in count(1) if offset not in taken)
    while len(staying) < further_count:
        offset = next(free_offsets)
        staying.append(FurtherWorker(f"{first_id}-{offset + 1}-{secrets.token_hex(2)}", offset))
    return [*staying, *retiring]


def load_roster(data_directory: Path) -> list[FurtherWorker]:
    """Return the saved roster, which is empty for a machine with one worker. Raises OSError."""
    content = read_if_exists(data_directory / ROSTER_NAME)
    return [FurtherWorker(**fields) for fields in json.loads(content or "[]")]


def save_roster(data_directory: Path, roster: Sequence[FurtherWorker]) -> None:
    """Replace the roster atomically. Raises OSError."""
    make_private_directory(data_directory)
    write_durably(data_directory / ROSTER_NAME, json.dumps([asdict(each) for each in roster]).encode())
