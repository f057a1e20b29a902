"""What a shard takes on disk, compared with the size of its values."""

from __future__ import annotations

import random
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path

import pytest

from tests.unit.worker_agent.cluster.storage.test_store import SHARD, record
from worker_agent.cluster.storage.store import create_store

USERS = 100


def size_ratio(path: Path, sizes: Sequence[int]) -> float:
    """Write one value of each size, for users in turn. Return the file's size over that of the values."""
    records = [
        record(number + 1, f"user-{number % USERS}", {f"key-{number // USERS}": bytes(size)})
        for number, size in enumerate(sizes)
    ]
    with closing(create_store(path, *SHARD)) as store:
        store.write_back(records, len(records), keeps_log=False)
        store.drop_applied_log()  # The log has a limit of its own, which does not grow with the shard.
        store.shrink()
    return path.stat().st_size / sum(sizes)


@pytest.mark.parametrize("size", [100, 200, 300, 500, 800])
def test_small_values_take_at_most_twice_their_size(tmp_path: Path, size: int) -> None:
    assert size_ratio(tmp_path / "shard.db", [size] * 5_000) <= 2


@pytest.mark.parametrize("size", [1_000, 1_200, 1_500, 1_900, 3_000, 4_100, 5_000, 6_200, 8_192])
def test_larger_values_take_at_most_half_as_much_again(tmp_path: Path, size: int) -> None:
    assert size_ratio(tmp_path / "shard.db", [size] * 1_000) <= 1.5


@pytest.mark.parametrize(("size", "ratio_max"), [(1_340, 1.7), (2_020, 2.2), (2_500, 1.8)])
def test_equal_values_of_just_over_a_third_or_half_of_a_page_take_more(
    tmp_path: Path, size: int, ratio_max: float
) -> None:
    """No other row fits in the rest of the page."""
    assert size_ratio(tmp_path / "shard.db", [size] * 1_000) <= ratio_max


@pytest.mark.parametrize(("smallest", "largest"), [(100, 1_000), (1_000, 3_000), (1_000, 8_192)])
def test_values_of_mixed_sizes_take_at_most_half_as_much_again(tmp_path: Path, smallest: int, largest: int) -> None:
    rng = random.Random(1)
    assert size_ratio(tmp_path / "shard.db", [rng.randint(smallest, largest) for _ in range(2_000)]) <= 1.5
