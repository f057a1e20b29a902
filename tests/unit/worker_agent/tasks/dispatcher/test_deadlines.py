"""Deadlines under overload, in virtual time."""

import random
from collections import Counter
from collections.abc import Callable
from contextlib import suppress

import pytest

from coordinator.api.v1.task_pb2 import TASK_STATE_EXPIRED, TASK_STATE_RUNNING
from coordinator.common.model.errors import WouldMissDeadline
from tests.support.drivers.owner import Fleet
from worker_agent.tasks.dispatcher.deadlines import MEMORY_S

SLOTS, RUN_S, DEADLINE_S, TICK_S = 4, 0.4, 2.0, 0.02
CAPACITY_PER_S = SLOTS / RUN_S
UNFINISHED = ("waiting", "running")


class Pool(Fleet):
    """One instance whose tasks take about RUN_S, and are stopped at their deadline."""

    def __init__(self, slots: int = SLOTS) -> None:
        super().__init__()
        self.attach(slots=slots)
        self.rng = random.Random(1)
        self.ends_ms: dict[str, float] = {}
        self.arrivals = 0.0

    def load(self, seconds: float, per_s: float, user: Callable[[], str], name: str = "work") -> Counter[str]:
        """Submit at a steady rate, and count what happens meanwhile."""
        counts = Counter[str]()
        for _ in range(round(seconds / TICK_S)):
            self.wait(TICK_S)
            self.serve(counts)
            self.arrivals += per_s * TICK_S
            while self.arrivals >= 1:
                self.arrivals -= 1
                try:
                    self.submit(name, user=user(), deadline_s=DEADLINE_S)
                except WouldMissDeadline:
                    counts["refused"] += 1
        return counts

    def serve(self, counts: Counter[str]) -> None:
        """End the attempts that are due."""
        now_ms = self.clock.wall_ms()
        for each in list(self.assigned):
            end_ms = self.ends_ms.setdefault(each.task_id, now_ms + 1000 * RUN_S * self.rng.uniform(0.7, 1.2))
            if now_ms >= min(end_ms, each.assignment.deadline_unix_ms or end_ms):
                outcome = "SUCCEEDED" if end_ms <= (each.assignment.deadline_unix_ms or end_ms) else "TIMED_OUT"
                each.finish(outcome)
                counts[outcome] += 1

    def teach(self, user: str, run_s: float, name: str = "work") -> None:
        """Run one task for so long."""
        self.submit(name, user=user)
        self.wait(run_s)
        self.finish()


@pytest.mark.parametrize(("name", "users"), [("work", 1), ("work", 2), ("work", 5000), ("chat", 8), ("chat", 5000)])
def test_an_overloaded_pool_stays_useful_and_recovers_under_load(name: str, users: int) -> None:
    """At five times its capacity a pool keeps finishing tasks in time. Soon after, it refuses nothing."""
    fleet = Pool()

    def user() -> str:
        return f"user{fleet.rng.randrange(users)}"

    fleet.load(3, 5 * CAPACITY_PER_S, user, name)
    overloaded = fleet.load(10, 5 * CAPACITY_PER_S, user, name)
    assert overloaded["SUCCEEDED"] >= 0.9 * 10 * CAPACITY_PER_S
    assert overloaded["refused"] >= 0.7 * 40 * CAPACITY_PER_S
    fleet.load(DEADLINE_S, CAPACITY_PER_S / 2, user, name)
    assert set(fleet.load(5, CAPACITY_PER_S / 2, user, name)) == {"SUCCEEDED"}


def test_a_backlog_from_an_outage_does_not_outlast_it() -> None:
    """Tasks that were accepted without any instance leave the slots to those that can still finish."""
    fleet = Pool(slots=0)
    assert not fleet.load(5, 0.9 * CAPACITY_PER_S, lambda: "ann")
    fleet.attach(slots=SLOTS)
    fleet.load(2 * DEADLINE_S, 0.9 * CAPACITY_PER_S, lambda: "ann")
    assert set(fleet.load(5, 0.9 * CAPACITY_PER_S, lambda: "ann")) == {"SUCCEEDED"}


def test_a_refusal_stores_nothing_and_spares_duplicates_and_promised_tasks() -> None:
    """Only a new task is refused."""
    fleet = Pool(slots=1)
    fleet.teach("ann", 1)
    first = [fleet.submit(user="ann", deadline_s=3, idempotency_key=key) for key in "abc"]
    with pytest.raises(WouldMissDeadline, match="of 3 s: it would wait about 2 s in pool default and run for 1 s"):
        fleet.submit(user="ann", deadline_s=3)
    assert len(fleet.worker.owner.table.entries) == len(first)
    assert fleet.submit(user="ann", deadline_s=3, idempotency_key="c") == first[-1]
    promised = fleet.submit(user="ann", deadline_s=0.001, is_committed=True)
    fleet.wait(0.1)
    assert fleet.states(promised) == "expired"


def test_a_wrong_run_time_does_not_refuse_work_for_long() -> None:
    """A free slot takes any task. In a pool that stays busy, the run time is forgotten."""
    fleet = Pool(slots=1)
    fleet.teach("ann", 10)
    fleet.submit(user="ann", deadline_s=1)
    assert len(fleet.assigned) == 1
    fleet.finish("REJECTED")
    for _ in range(2):
        fleet.submit(user="ann")
    with pytest.raises(WouldMissDeadline):
        fleet.submit(user="ann", deadline_s=1)
    fleet.wait(MEMORY_S)
    fleet.submit(user="ann", deadline_s=1)


@pytest.mark.parametrize("priority", ["P1", "P2"])
@pytest.mark.parametrize("is_known", [False, True])
def test_one_users_slow_backlog_does_not_get_another_refused(priority: str, is_known: bool) -> None:
    """Neither the length of the backlog nor its run times count against others."""
    fleet = Pool(slots=1)
    fleet.teach("hog", 10)
    if is_known:
        fleet.teach("ann", 0.1)
    for _ in range(100):
        fleet.submit(priority=priority, user="hog")
    with pytest.raises(WouldMissDeadline):
        fleet.submit(user="hog", deadline_s=60)
    for _ in range(5):
        fleet.submit(user="ann", deadline_s=1)


def test_a_long_line_refuses_only_its_own_user() -> None:
    """Free slots do not help a serial task."""
    fleet = Pool()
    fleet.teach("ann", 1, "chat")
    with suppress(WouldMissDeadline):
        for _ in range(10):
            fleet.submit("chat", user="ann", deadline_s=4)
    assert len(fleet.worker.owner.table.entries) == 4
    fleet.submit("chat", user="bob", deadline_s=0.5)


def test_a_late_task_runs_only_if_no_other_wants_the_slot() -> None:
    """A prediction never leaves a slot free."""
    fleet = Pool(slots=1)
    fleet.teach("ann", 1)
    fleet.submit(user="ann")
    skipped, last = (fleet.submit(user="ann", deadline_s=5) for _ in range(2))
    fleet.wait(4.5)
    fleet.finish()
    assert fleet.task(skipped).error == "it was not started, because only 0.5 s were left until its deadline"
    assert [each.task_id for each in fleet.assigned] == [last]


def test_missed_deadlines_do_not_count_against_an_instance() -> None:
    """Otherwise callers could have instances ejected by allowing too little time."""
    fleet = Pool(slots=1)
    fleet.attach("w2", slots=1, names=("second",))
    for number in range(50):
        fleet.submit(user=f"user{number}", deadline_s=0.01)
        fleet.wait(0.01)
        fleet.finish("TIMED_OUT")
    assert fleet.metrics()["slots"] == 2


class Families(Pool):
    """Each task `second` starts children, is suspended until they have ended, and then needs a slot to finish."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.width = width
        self.children: dict[str, list[str]] = {}

    def serve(self, counts: Counter[str]) -> None:
        while parent := next((each for each in self.assigned if each.assignment.name == "second"), None):
            if children := self.children.setdefault(parent.task_id, []):
                states = self.states(*children).split()
                if set(states) == {"succeeded"}:
                    counts["families"] += 1
                    parent.finish()
                elif unfinished := [each for each, state in zip(children, states, strict=True) if state in UNFINISHED]:
                    parent.suspend(children=unfinished)
                else:
                    parent.finish("REJECTED")
                continue
            try:
                children += (parent.child(deadline_s=parent.assignment.timeout_s) for _ in range(self.width))
                parent.suspend(children=children)
            except WouldMissDeadline:
                parent.finish("REJECTED")
        super().serve(counts)


@pytest.mark.parametrize("users", [1, 30, 5000])
@pytest.mark.parametrize("width", [1, 3])
def test_a_pool_that_is_overloaded_with_parents_finishes_whole_families(width: int, users: int) -> None:
    """The excess is refused on arrival, although a parent itself hardly uses a slot."""
    fleet, capacity_per_s = Families(width), CAPACITY_PER_S / width

    def load(seconds: float, factor: float) -> Counter[str]:
        return fleet.load(seconds, factor * capacity_per_s, lambda: f"user{fleet.rng.randrange(users)}", "second")

    load(3, 3)
    overloaded = load(10, 3)
    assert overloaded["families"] >= 0.85 * 10 * capacity_per_s
    assert overloaded["refused"] >= 0.5 * 20 * capacity_per_s
    load(DEADLINE_S, 0.5)
    assert set(load(5, 0.5)) == {"SUCCEEDED", "families"}


def test_descendants_overtake_another_user_only_a_few_times() -> None:
    """A whole chain shares one allowance."""
    fleet = Pool(slots=1)
    last, other = fleet.submit(user="hog", deadline_s=100), fleet.submit(user="ann")
    for _ in range(17):
        assert fleet.assigned[0].task_id == last
        last = fleet.assigned[0].child(deadline_s=100)
        fleet.finish()
    assert fleet.assigned[0].task_id == other


def test_a_failover_is_not_taken_for_run_time() -> None:
    """The result of an adopted attempt may have waited for the new dispatcher."""
    fleet = Pool(slots=1)
    fleet.submit(user="ann")
    fleet.wait(5)
    fleet.failover()
    fleet.finish()
    for _ in range(4):
        fleet.submit(user="ann", deadline_s=6)


@pytest.mark.parametrize("users", [1, 30, 5000])
def test_a_new_dispatcher_learns_run_times_from_a_stale_backlog(users: int) -> None:
    """Its first tasks are all stopped at their deadlines."""
    fleet = Pool(slots=0)

    def user() -> str:
        return f"user{fleet.rng.randrange(users)}"

    fleet.load(DEADLINE_S, 3 * CAPACITY_PER_S, user)
    fleet.attach(slots=SLOTS)
    fleet.load(DEADLINE_S, 3 * CAPACITY_PER_S, user)
    assert fleet.load(4, 3 * CAPACITY_PER_S, user)["SUCCEEDED"] >= 0.8 * 4 * CAPACITY_PER_S


def test_a_deadline_holds_on_a_silent_instance() -> None:
    """The instance gets no new work, and its other tasks keep their lease."""
    fleet = Pool()
    late, other = fleet.submit(deadline_s=5), fleet.submit(deadline_s=60)
    fleet.instances["w1"].is_frozen = True
    fleet.wait(5)
    assert (fleet.task(late).state, fleet.task(other).state) == (TASK_STATE_EXPIRED, TASK_STATE_RUNNING)
    assert not fleet.task(fleet.submit()).attempts


def test_a_late_child_expires_its_parent_and_spares_the_instance() -> None:
    """Ejecting instances would make the overload worse."""
    fleet = Pool(slots=1)
    fleet.attach("w2", slots=1, names=("second",))
    for number in range(10):
        fleet.submit(user=f"user{number}", deadline_s=10)
        assert fleet.task(fleet.finish("FAILED", is_child_late=True)).state == TASK_STATE_EXPIRED
    assert fleet.metrics()["slots"] == 2
