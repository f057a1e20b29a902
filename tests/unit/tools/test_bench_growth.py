"""The growth benchmark finds a rate that could go on, on a cluster that has the shape it claims."""

from dataclasses import replace
from pathlib import Path

import pytest

from coordinator.api.records import Shard
from coordinator.common.config.loader import validate
from coordinator.common.config.settings import ClusterConfig
from coordinator.local.machine import master_at
from tools.benchmarks.growth.quotas import CpuGroup
from tools.benchmarks.growth.search import STEP, Search, is_sustained
from tools.benchmarks.growth.shapes import CAPACITY_SHAPES, COST_SHAPES, Shape
from tools.benchmarks.overload.turn import Turn, User
from tools.benchmarks.turn.systems import TurnError

ANN = User("ann", "secret")
STEADY = [Turn(ANN, sent_s=each / 4, first_token_s=each / 4 + 0.5, ended_s=each / 4 + 5) for each in range(40)]


def count_probes(search: Search, capacity_per_s: float) -> int:
    probes = 0
    while not search.is_done:
        search.observe(was_sustained=search.rate_per_s <= capacity_per_s)
        probes += 1
    return probes


@pytest.mark.parametrize(("capacity_per_s", "probes"), [(10.5, 2), (9.5, 2), (12, 4), (8, 4), (30, 8), (3, 8)])
def test_the_search_ends_within_a_step_below_the_capacity(capacity_per_s: float, probes: int) -> None:
    search = Search(10)
    assert count_probes(search, capacity_per_s) <= probes
    assert search.rate_per_s <= capacity_per_s < STEP * search.rate_per_s


def test_the_search_gives_up_if_nothing_is_served() -> None:
    with pytest.raises(TurnError, match="not even"):
        count_probes(Search(10), 0)


@pytest.mark.parametrize(
    "missed",
    [replace(STEADY[0], is_refused=True), replace(STEADY[0], failure="lost"), replace(STEADY[0], first_token_s=2.1)],
)
def test_one_in_twenty_offered_turns_may_miss(missed: Turn) -> None:
    assert is_sustained([missed] * 2 + STEADY[2:])
    assert not is_sustained([missed] * 3 + STEADY[3:])


def test_a_growing_backlog_fails_although_every_turn_began_in_time() -> None:
    assert not is_sustained([replace(turn, first_token_s=0.5 + 1.1 * turn.sent_s) for turn in STEADY])
    assert not is_sustained([replace(turn, ended_s=5 + 1.1 * turn.sent_s) for turn in STEADY])


def test_placement_needs_every_copy_and_even_primaries() -> None:
    shape = Shape(workers=2, copies=2)
    first = Shard(primary="w1", in_sync=["w1", "w2"])
    second = Shard(primary="w2", in_sync=["w1", "w2"])
    assert shape.is_placed([first, second] * 4)
    assert not shape.is_placed([first] * 6 + [second] * 2)
    assert not shape.is_placed([first, Shard(primary="w2", in_sync=["w2"])])


def test_every_shape_has_valid_settings() -> None:
    for shape in (COST_SHAPES | CAPACITY_SHAPES).values():
        validate(shape.configure(ClusterConfig(masters=(master_at("m1", "127.0.0.1"),))))


@pytest.mark.parametrize(
    ("is_v2", "files"),
    [(True, {"cpu.max": "6500 20000"}), (False, {"cpu.cfs_quota_us": "6500", "cpu.cfs_period_us": "20000"})],
)
def test_a_quota_is_written_for_either_version(tmp_path: Path, is_v2: bool, files: dict[str, str]) -> None:
    CpuGroup(tmp_path, is_v2=is_v2).limit(0.325)
    assert {each.name: each.read_text() for each in tmp_path.iterdir()} == files
