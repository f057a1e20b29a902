"""An elastic pool is sized by its utilization."""

import random

import pytest

from coordinator.features.scaling.autoscaling.deciding.inputs import Fleet
from coordinator.features.scaling.autoscaling.measuring.obstacles import Surroundings
from coordinator.features.scaling.autoscaling.model import Decision, Limit
from tests.support.drivers.scaled_pool import ScaledPool

TURN_S = 15


class ChatPool(ScaledPool):
    """Instances with 500 slots, which `fitting` turns fill. They refuse the rest."""

    def __init__(self, size: int, *, fitting: int = 100, idle_percent: float = 3, instances_max: int = 100) -> None:
        super().__init__(size, step_s=1, instances_max=instances_max)
        self.percent = 0.0
        self.unmanaged = 0
        self._fitting = fitting
        self._idle_percent = idle_percent

    def chat(self, seconds: int, turns: float, **extra: float) -> Decision:
        """Offer so many turns at once, and return the last decision."""
        for _ in range(seconds):
            size = self.scale.desired
            self.fleet = Fleet(size, unmanaged=self.unmanaged, slots_each=500)
            busy = min(turns, size * self._fitting)
            self.percent = self._idle_percent + (100 - self._idle_percent) * busy / (size * self._fitting)
            metrics = {
                "elastic_instances": size,
                "slots": 500 * size,
                "busy_slots": busy,
                "slot_utilization": busy / size / 5,
                "app_utilization": self.percent,
                "cpu_percent": self.percent,
                "request_rate": turns / TURN_S,
                "refusal_rate": (turns - busy) / TURN_S,
                "tasks_completed": 60 * busy / TURN_S,
                "service_time": 1000 * TURN_S,
                "sla_time": 2000,
                "active_users": 10 * turns,
            }
            decision = self.run(1, 0, **metrics | extra)
        return decision


def test_light_chat_needs_one_instance() -> None:
    """Two turns a second, of 15 s each, are no reason to grow, however many users send them."""
    pool = ChatPool(1)
    pool.chat(900, 30)
    assert not pool.changes


def test_a_tenfold_rise_is_met_in_one_step_and_undone() -> None:
    """Refused turns show how much is missing, which a utilization of 100 % does not."""
    pool = ChatPool(1)
    pool.chat(120, 30)
    pool.chat(20, 300)
    assert pool.percent <= 70
    pool.chat(900, 300)
    assert 60 <= pool.percent <= 80
    pool.chat(700, 30)
    sizes = [after for _, after, _ in pool.changes]
    assert sizes == sorted(sizes, reverse=True)
    assert sizes[-1] == 1


def test_a_gradual_rise_is_met_in_one_step() -> None:
    """These are the readings of a real instance, whose utilization followed its turns by a few seconds."""
    pool = ChatPool(1, fitting=33)
    pool.chat(60, 3, app_utilization=25)
    for turns, percent in ((12, 25), (24, 51), (33, 81), (40, 94)):
        pool.chat(2, turns, app_utilization=percent)
    pool.chat(20, 45)
    assert [after for _, after, _ in pool.changes] == [3]


def test_the_end_of_a_peak_adds_nothing() -> None:
    """A rise and a fall together look like a burst, for which the pool would keep headroom."""
    pool = ChatPool(4)
    pool.chat(60, 30)
    pool.chat(1, 900, refusal_rate=10, request_rate=30)
    pool.chat(150, 270)
    pool.chat(400, 30)
    assert all(after < 4 for _, after, _ in pool.changes)
    assert pool.changes


def test_noise_does_not_resize_the_pool() -> None:
    """Neither the turns nor their measured cost are ever steady."""
    rng = random.Random(1)
    pool = ChatPool(5)
    for _ in range(1800):
        pool.chat(1, rng.gauss(330, 18), app_utilization=rng.gauss(67, 10))
    assert not pool.changes


def test_a_spike_of_cpu_time_adds_nothing() -> None:
    """A first turn imports its libraries."""
    pool = ChatPool(1)
    pool.chat(120, 30)
    pool.chat(12, 30, app_utilization=100)
    pool.chat(120, 30)
    assert not pool.changes


@pytest.mark.parametrize("size", [1, 8])
def test_what_an_idle_instance_uses_is_not_load(size: int) -> None:
    """A large app with a background thread neither grows its pool nor keeps it large."""
    pool = ChatPool(size, idle_percent=20)
    pool.chat(1500, 20, memory_utilization=80)
    assert pool.scale.desired == 1
    assert all(after < size for _, after, _ in pool.changes)


def test_memory_grows_the_pool_and_does_not_keep_it() -> None:
    """Processes do not give back the memory of a peak."""
    pool = ChatPool(1, fitting=500)
    pool.chat(120, 0, memory_utilization=10)
    pool.chat(300, 100, memory_utilization=84)
    assert pool.scale.desired == 2
    pool.chat(700, 20, memory_utilization=84)
    assert pool.scale.desired == 1


def test_a_new_leader_does_not_shrink_a_quiet_pool_too_far() -> None:
    """It has never seen an instance full, and all turns would fit into the slots of one."""
    pool = ChatPool(10)
    pool.chat(1200, 250)
    assert [after for _, after, _ in pool.changes] == [4]


def test_a_forecast_uses_the_capacity_of_the_last_peak() -> None:
    """At night, an instance's own load makes each turn look expensive."""
    pool = ChatPool(1, idle_percent=10)
    pool.chat(120, 60)
    pool.chat(1800, 1)
    pool.forecast = 250
    pool.chat(120, 1)
    assert pool.scale.desired == 4


def test_named_slots_alone_decide() -> None:
    """An app that sizes its pool is not second-guessed, even on a busy machine."""
    pool = ScaledPool(1)
    pool.around = Surroundings(local_cpu_percent=100)
    pool.run(120, 14, slots=10, app_utilization=100)
    assert pool.scale.desired == 2


@pytest.mark.parametrize(
    ("around", "app_percent", "limit", "advice"),
    [
        (Surroundings(local_cpu_percent=95), 100, Limit.MACHINE, "add a machine"),
        (Surroundings(shard_worker="w2", shard_loop_percent=95), 50, Limit.SHARD_WORKER, "w2 is 95% busy; see"),
        (Surroundings(shard_worker="w2", shard_loop_percent=95), 10, Limit.SHARD_WORKER, "turns are refused"),
    ],
)
def test_no_useless_instance_is_added(around: Surroundings, app_percent: int, limit: Limit, advice: str) -> None:
    """The decision says what would help, and the pool grows once the obstacle is gone."""
    pool = ChatPool(1)
    pool.around = around
    decision = pool.chat(300, 300, app_utilization=app_percent)
    assert not pool.changes
    assert decision.limit == limit
    assert advice in decision.reason
    assert limit in pool.autoscaler.describe_limit(decision)
    pool.around = Surroundings()
    pool.chat(30, 300)
    assert pool.scale.desired > 1


@pytest.mark.parametrize(("cpu_percent", "is_advised"), [(10, True), (95, False)])
def test_a_higher_maximum_is_advised_only_if_the_pool_would_then_grow(cpu_percent: int, is_advised: bool) -> None:
    """On a busy machine, it would not."""
    pool = ChatPool(1, instances_max=1)
    pool.around = Surroundings(local_cpu_percent=cpu_percent)
    decision = pool.chat(300, 300)
    assert ("instances_max" in pool.autoscaler.describe_limit(decision)) == is_advised


def test_a_pool_does_not_shrink_onto_busy_shard_workers() -> None:
    """It keeps the instances that could run all its tasks without them, and no more."""
    pool = ChatPool(8)
    pool.unmanaged = 3
    pool.around = Surroundings(shard_worker="w2", shard_loop_percent=95)
    pool.chat(900, 100)
    assert pool.scale.desired == 5
    pool.around = Surroundings()
    pool.chat(900, 100)
    assert pool.scale.desired == 3
