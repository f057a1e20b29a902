"""An elastic pool is sized by its utilization."""

import random
from collections import deque
from statistics import fmean

import pytest

from coordinator.fleet.scaling.autoscaling.deciding.inputs import Fleet
from coordinator.fleet.scaling.autoscaling.measuring.obstacles import Surroundings
from coordinator.fleet.scaling.autoscaling.model import Decision, Limit
from tests.support.drivers.scaled_pool import ScaledPool

TURN_S = 15
COMPUTED_PER_S = 2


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
                "attempt_rate": busy / TURN_S,
                "tasks_completed": 60 * busy / TURN_S,
                "service_time": 1000 * TURN_S,
                "sla_time": 2000,
                "active_users": 10 * turns,
            }
            decision = self.run(1, 0, **metrics | extra)
        return decision


class ComputePool(ScaledPool):
    """Tasks that each fill an instance for half a second, with the readings that a real pool gave.

    A full instance runs ten at once, and the rest are queued. Instances start in 20 s.
    """

    def __init__(self, size: int) -> None:
        super().__init__(size, step_s=1)
        self.ready: list[int] = []
        """The ready instances in each second."""
        self._sizes = deque([size], maxlen=20)
        self._unfinished = 0.0
        self._arrived = deque([0.0] * 10, maxlen=10)
        self._ended = deque([0.0] * 60, maxlen=60)
        self._running = deque([0.0] * 60, maxlen=60)

    def compute(self, seconds: int, *, need: float) -> None:
        """Offer as many tasks as keep `need` instances at the target."""
        for _ in range(seconds):
            self._sizes.append(self.scale.desired)
            ready = min(self._sizes)
            self.ready.append(ready)
            self.fleet = Fleet(ready, slots_each=500, startup_s=20)
            self._arrived.append(0.7 * need * COMPUTED_PER_S)
            self._unfinished += self._arrived[-1]
            ended = min(self._unfinished, ready * COMPUTED_PER_S)
            self._unfinished -= ended
            share = ended / (ready * COMPUTED_PER_S)
            busy = min(10 * ready, self._unfinished + ready * share * (1 + 2 * share))
            self._ended.append(ended)
            self._running.append(busy)
            metrics = {
                "elastic_instances": ready,
                "slots": 500 * ready,
                "busy_slots": busy,
                "queue_depth": max(0, self._unfinished - busy),
                "slot_utilization": busy / ready / 5,
                "app_utilization": 100 * share,
                "cpu_percent": 100 * share,
                "request_rate": fmean(self._arrived),
                "attempt_rate": fmean(list(self._ended)[-10:]),
                "tasks_completed": sum(self._ended),
                "service_time": 1000 * sum(self._running) / sum(self._ended),
                "sla_time": 2000,
            }
            self.run(1, 0, **metrics)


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
    assert pool.percent <= 80
    pool.chat(900, 300)
    assert 60 <= pool.percent <= 80
    pool.chat(700, 30)
    sizes = [after for _, after, _ in pool.changes]
    assert sizes == sorted(sizes, reverse=True)
    assert sizes[-1] == 1


@pytest.mark.parametrize(("size", "need"), [(1, 1.3), (1, 4.5), (4, 5.2), (2, 12), (40, 52)])
def test_tasks_that_compute_get_their_instances_within_a_minute(size: int, need: float) -> None:
    """It makes no difference whether the rise saturates the pool, and neither it nor its backlog adds too many."""
    pool = ComputePool(size)
    pool.compute(120, need=size * 0.9)
    pool.compute(60, need=need)
    assert 70 * need / pool.ready[-1] <= 80
    pool.compute(900, need=need)
    assert max(pool.ready) <= max(2, 1.35 * need)


def test_full_instances_are_not_taken_for_a_shared_bottleneck() -> None:
    """They run more tasks at once, and each more slowly. The pool still grows as fast as its limits allow."""
    pool = ComputePool(1)
    pool.compute(120, need=0.5)
    pool.compute(100, need=20)
    assert pool.ready[-1] >= 20


def test_a_shared_bottleneck_stops_an_elastic_pool() -> None:
    """If the instances share their cores, the same number of tasks ends however many there are."""
    pool = ChatPool(2)
    for _ in range(600):
        size = pool.scale.desired
        stuck_rates = {"attempt_rate": 10, "tasks_completed": 600, "request_rate": 20, "refusal_rate": 10}
        decision = pool.chat(1, 100 * size, service_time=10_000 * size, **stuck_rates)
    assert decision.limit == Limit.NO_GAIN
    assert len(pool.changes) <= 2


@pytest.mark.parametrize(("percent", "grows"), [(100, True), (40, False)])
def test_throttled_tasks_do_not_hide_what_the_others_use(percent: int, grows: bool) -> None:
    """Half of the tasks wait for a provider. They use no CPU time, so all that is measured is the others' demand."""
    pool = ChatPool(2)
    pool.chat(120, 200, throttled_slots=100, app_utilization=percent, cpu_percent=percent)
    assert (pool.scale.desired > 2) == grows


def test_one_long_task_does_not_keep_adding_instances() -> None:
    """It fills whichever instance it runs on."""
    pool = ChatPool(1, fitting=1)
    pool.chat(1800, 1, attempt_rate=0, service_time=0)
    assert [after for _, after, _ in pool.changes] == [2]


def test_a_busy_background_thread_is_not_charged_to_short_tasks() -> None:
    """Every new instance would be just as busy."""
    pool = ChatPool(1, idle_percent=90)
    pool.chat(900, 0, request_rate=5, attempt_rate=5, service_time=10)
    assert not pool.changes


def test_programs_that_tasks_start_still_grow_the_pool() -> None:
    """Their CPU time is not part of the utilization, so the rules on CPU apply."""
    pool = ChatPool(1)
    pool.chat(90, 3, cpu_percent=100)
    assert [rule for _, _, rule in pool.changes] == ["scale_out_fast"]


def test_a_deployment_does_not_resize_the_pool() -> None:
    """While the instances load a version, they report no app_utilization."""
    pool = ChatPool(5)
    pool.chat(400, 330)
    pool.run(400, 0, busy_slots=330, elastic_instances=5, slots=2500, cpu_percent=65)
    assert not pool.changes


def test_tasks_in_the_extra_slots_for_p0_are_demand() -> None:
    """They run beyond an instance's slots, and do not count as room."""
    pool = ChatPool(1, fitting=10_000)
    pool.chat(30, 510)
    assert pool.scale.desired == 2


def test_a_release_that_names_its_slots_starts_a_new_measurement() -> None:
    """The demand until then was in instances, and would look like very few slots."""
    pool = ChatPool(5)
    pool.chat(400, 330)
    pool.fleet = Fleet(5, slots_each=100)
    pool.run(10, 0, slots=500)
    pool.run(400, 0, slots=500, busy_slots=330)
    assert not pool.changes


def test_a_gradual_rise_is_met_in_one_step() -> None:
    """These are the readings of a real instance, whose utilization followed its turns by a few seconds."""
    pool = ChatPool(1, fitting=33)
    pool.chat(60, 3, app_utilization=25)
    for turns, percent in ((12, 25), (24, 51), (33, 81), (40, 94)):
        pool.chat(2, turns, app_utilization=percent)
    pool.chat(20, 45)
    assert [after for _, after, _ in pool.changes] == [2]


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


def chat_in_waves(pool: ChatPool, *, minutes: int, turns: float) -> None:
    """Offer a load that is a tenth above its mean in one minute, and as much below it in the next."""
    for _ in range(minutes // 2):
        pool.chat(60, 1.1 * turns)
        pool.chat(60, 0.9 * turns)


@pytest.mark.parametrize(
    ("size", "turns", "sizes"),
    [
        pytest.param(5, 270, [4], id="55 % becomes 68 %"),
        pytest.param(12, 690, [11], id="59 % becomes 64 %"),
        pytest.param(5, 300, [], id="61 % is in the band"),
        pytest.param(3, 160, [], id="55 % would become 81 %"),
        pytest.param(1, 30, [], id="the last instance"),
    ],
)
def test_a_pool_under_the_band_gives_up_one_instance(size: int, turns: int, sizes: list[int]) -> None:
    """The busier minutes alone would keep it."""
    pool = ChatPool(size)
    chat_in_waves(pool, minutes=30, turns=turns)
    assert [after for _, after, _ in pool.changes] == sizes


def test_a_forecast_of_the_same_load_does_not_keep_the_spare_instance() -> None:
    """Four instances are at 72 %, so the forecast alone would round up to five."""
    pool = ChatPool(5)
    pool.forecast = 285
    chat_in_waves(pool, minutes=30, turns=285)
    assert [after for _, after, _ in pool.changes] == [4]


@pytest.mark.parametrize(
    ("seconds", "turns", "is_undone"),
    [
        pytest.param(30, 370, False, id="a burst"),
        pytest.param(180, 330, True, id="a lasting rise"),
        pytest.param(30, 440, True, id="refused turns"),
    ],
)
def test_a_single_burst_does_not_undo_a_decrease(seconds: int, turns: int, is_undone: bool) -> None:
    pool = ChatPool(5)
    pool.chat(700, 230)
    assert pool.scale.desired == 4
    pool.chat(300, 270)
    pool.chat(seconds, turns)
    assert (pool.scale.desired > 4) == is_undone


def test_a_rise_after_a_quiet_time_is_not_taken_for_a_burst() -> None:
    pool = ChatPool(2)
    pool.chat(700, 20)
    pool.chat(30, 95)
    assert [after for _, after, _ in pool.changes] == [1, 2]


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
    decision = pool.chat(300, 300, app_utilization=app_percent, cpu_percent=app_percent)
    assert not pool.changes
    assert decision.limit == limit
    assert advice in decision.reason
    assert limit in pool.autoscaler.describe_limit(decision)
    assert pool.autoscaler.is_blocked(decision)
    assert pool.autoscaler.is_blocked(pool.run(1, None)) is None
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
