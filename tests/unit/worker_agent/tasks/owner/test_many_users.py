"""An owner reads, and keeps in memory, only the users that it has work for."""

from __future__ import annotations

from collections.abc import Callable
from copy import copy
from functools import partial
from typing import Any, cast

import pytest

from coordinator.api.v1.catalog_pb2 import Loop
from coordinator.api.v1.resident_pb2 import ResidentRow
from coordinator.api.v1.schedule_pb2 import ScheduleDefinition, ScheduleTiming
from coordinator.api.v1.state_pb2 import Mutation
from coordinator.api.v1.task_pb2 import ListResidentsRequest, ListResidentsResponse
from coordinator.api.v1.user_pb2 import UserGeneration
from coordinator.common.model.keys import GENERATION_KEY, SECRET_PREFIX
from tests.support.drivers.owner import DAY_S, POOL, Fleet, run
from tests.unit.worker_agent.tasks.owner.test_retention import listed
from worker_agent.cluster.state.writes import Accept, encode_record
from worker_agent.tasks.dispatcher.entries import QueueEntry
from worker_agent.tasks.owner import resident_admin, scheduler
from worker_agent.tasks.owner.driver import Driver
from worker_agent.tasks.owner.lifecycle import SUCCEEDED, WAITING
from worker_agent.tasks.owner.machine import Owner
from worker_agent.tasks.owner.store.rows import RESIDENT

USERS = [f"user{number:02d}" for number in range(60)]
PAGE_USERS = 5


class Crowd(Fleet):
    """Each user has a task that sleeps for two days, and has just had a failover."""

    def __init__(self) -> None:
        super().__init__()
        self.attach(slots=100)
        self.sleepers: list[str] = []
        for user in USERS:
            self.submit(user=user)
            self.sleepers.append(self.assigned[0].suspend(2 * DAY_S))
        self.failover()
        self._read_users: set[str] = set()
        rows = self.worker.rows
        for method in ("get", "scan"):
            setattr(rows, method, partial(self._note_read, getattr(rows, method)))

    def _note_read(self, read: Callable[..., object], user: str, *arguments: object) -> object:
        self._read_users.add(user)
        return read(user, *arguments)

    def take_read_users(self) -> set[str]:
        """Return whose rows have been read since the last call."""
        users = self._read_users
        self._read_users = set()
        return users

    def in_memory(self) -> set[str]:
        return set(self.worker.owner.tenants.by_name)

    def resting(self) -> int:
        return self.worker.node.dispatcher.pool(POOL).counts.resting.total()

    def take_over_without_counting(self) -> None:
        self.worker.node.close(self.worker.owner)
        self.worker.owner = Owner(self.worker.node.context, *self.worker.hashes, lambda: self.worker.rows)
        self.worker.node.add(self.worker.owner)
        list(self.worker.owner.load())


@pytest.fixture
def crowd(monkeypatch: pytest.MonkeyPatch) -> Crowd:
    monkeypatch.setattr("worker_agent.cluster.state.walks.PAUSE_S", 0)
    monkeypatch.setattr("worker_agent.tasks.owner.store.tenants.COUNTED_PER_PAGE", PAGE_USERS)
    return Crowd()


def test_a_new_owner_serves_before_it_has_read_the_idle_users(crowd: Crowd) -> None:
    """The counts follow. Each user is in them once, whether they were used, changed or dropped before their turn."""
    running = crowd.submit(user="zed")
    crowd.take_read_users()
    crowd.take_over_without_counting()
    assert crowd.take_read_users() == {"zed", *USERS[:PAGE_USERS]}
    assert crowd.states(running, crowd.sleepers[40]) == "running waiting"
    crowd.cancel(crowd.sleepers[0])
    crowd.cancel(crowd.sleepers[50])
    crowd.sweep()
    assert crowd.states(crowd.sleepers[40]) == "waiting"
    while not crowd.worker.owner.tenants.is_counted:
        crowd.worker.owner.tenants.count_page()
    assert crowd.resting() == len(USERS) - 2
    crowd.worker.node.close(crowd.worker.owner)
    assert crowd.resting() == 0


def test_the_timers_of_users_who_were_never_loaded_fire_on_time(crowd: Crowd) -> None:
    """More are due together than one page holds."""
    crowd.wait(2 * DAY_S - 1)
    assert (crowd.assigned, crowd.in_memory()) == ([], set())
    crowd.wait(1)
    assert sorted(each.task_id for each in crowd.assigned) == sorted(crowd.sleepers)


def test_an_idle_user_leaves_memory_and_an_earlier_timer_still_fires(crowd: Crowd) -> None:
    """The timer is written after the owner has seen that nothing is due for two days."""
    early = crowd.submit(user=USERS[3], delay_s=1000)
    crowd.submit(user="busy")
    crowd.sweep()
    assert crowd.in_memory() == {"busy"}
    crowd.finish()
    crowd.wait(999)
    assert not crowd.assigned
    crowd.wait(1)
    assert crowd.finish() == early
    crowd.sweep()
    assert (crowd.in_memory(), crowd.resting()) == (set(), len(USERS))


def test_a_tenant_stays_while_a_request_has_it_or_its_writes_are_pending(crowd: Crowd) -> None:
    """A second copy would miss the first one's writes."""
    crowd.wait(1)
    owner = crowd.worker.owner
    held = owner.tenant(USERS[0])
    crowd.worker.is_stalled = True
    delayed = crowd.submit(user="new", delay_s=1000)
    crowd.sweep()
    assert owner.tenant(USERS[0]) is held
    assert listed(crowd, limit=1) == [delayed]
    crowd.worker.is_stalled = False
    crowd.wait(1000)
    assert crowd.finish() == delayed


def test_a_user_stays_erased_while_that_is_being_written(crowd: Crowd) -> None:
    """A tenant that was loaded again would have the old generation."""
    owner = crowd.worker.owner
    verdict = owner.tenant(USERS[0]).evaluate([Mutation(key=GENERATION_KEY, put=b"")])
    assert isinstance(verdict, Accept)
    owner.erase(USERS[0], UserGeneration(number=1, is_erasing=True))
    owner.context.overlay.add(verdict.write)
    crowd.sweep()
    assert (crowd.states(crowd.sleepers[0]), crowd.resting()) == ("gone", len(USERS) - 1)


def test_a_list_reads_only_the_users_that_it_shows(crowd: Crowd) -> None:
    """And one more, to know that it is truncated."""
    assert listed(crowd, limit=3, states=[WAITING]) == crowd.sleepers[:-4:-1]
    assert crowd.take_read_users() == set(USERS[-4:])
    assert listed(crowd, states=[SUCCEEDED]) == []
    assert listed(crowd, user=USERS[9]) == [crowd.sleepers[9]]
    assert crowd.take_read_users() == {USERS[9]}
    assert listed(crowd) == crowd.sleepers[::-1]


def test_a_sweep_reads_only_the_users_with_old_tasks(crowd: Crowd) -> None:
    crowd.submit(user=USERS[7])
    old = crowd.finish()
    crowd.failover()
    crowd.take_read_users()
    crowd.sweep(DAY_S - 1)
    assert not crowd.take_read_users()
    crowd.sweep(1)
    assert crowd.take_read_users() == {USERS[7]}
    assert crowd.states(old) == "gone"


def test_the_secrets_of_users_outside_memory_are_found(crowd: Crowd) -> None:
    """A rotation of the key must reach them, and those that are not durable yet."""
    crowd.worker.rows.apply(encode_record(USERS[1], {f"{SECRET_PREFIX}a": b"1", f"{SECRET_PREFIX}b": b"2"}))
    owner = crowd.worker.owner
    owner.secrets.put(owner.tenant(USERS[2]), "c", b"3")
    assert [tenant.name for tenant in owner.tenants.having(SECRET_PREFIX)] == [USERS[2], USERS[1]]


def test_residents_are_listed_by_user_in_pages(crowd: Crowd) -> None:
    """A page may end between two residents of one user, and one name may begin with another."""
    residents = [(user, name) for user in USERS[10:14] for name in ("note", "notes")]
    for user, name in residents:
        crowd.worker.rows.apply(encode_record(user, {RESIDENT + name: ResidentRow(tokens=1).SerializeToString()}))

    def page_of(**filters: Any) -> list[tuple[str, str]]:
        page = ListResidentsResponse()
        list(resident_admin.list_residents([crowd.worker.owner], ListResidentsRequest(limit=2, **filters), page))
        return [(each.user, each.name) for each in page.residents]

    assert page_of() == residents[:3]
    assert crowd.take_read_users() == set(USERS[10:12])
    assert page_of(after=f"{USERS[11]}/note") == residents[3:6]
    assert page_of(name="note", after=f"{USERS[11]}/note") == residents[4::2]
    assert page_of(user=USERS[12]) == residents[4:6]


def test_a_loop_reads_its_users_once_for_each_version_of_its_job(crowd: Crowd) -> None:
    """Its count still follows the users who enable it or are suspended."""

    def set_job(cron: str) -> None:
        crowd.catalog = copy(crowd.catalog)
        crowd.catalog.loops["work"].CopyFrom(Loop(cron=cron, timezone="UTC"))
        crowd.deploy()

    def enable(user: str) -> None:
        definition = ScheduleDefinition(task="work", arguments="{}", timing=ScheduleTiming(is_loop=True))
        crowd.submit("second", user=user)
        crowd.finish(write={"changes": {"schedules": {"work": definition.SerializeToString()}}})

    def sync() -> int:
        counts = []

        async def call() -> None:
            counts.append(await scheduler.sync_loop(cast(Driver, crowd.worker), crowd.worker.owner, "work"))

        crowd.take_read_users()
        run(call())
        return counts[0]

    crowd.worker.jobs._scheduler._evaluate = _call_here
    set_job("0 0 1 1 *")
    enable(USERS[0])
    enable(USERS[1])
    assert (sync(), crowd.take_read_users()) == (2, set(USERS[:2]))
    enable(USERS[2])
    owner = crowd.worker.owner
    owner.suspension.set_suspended(owner.tenant(USERS[0]), True)
    crowd.settle()
    assert (sync(), crowd.take_read_users()) == (2, set())
    set_job("* * * * *")
    assert sync() == 2
    crowd.settle()
    crowd.wait(120)
    assert {each.assignment.user for each in crowd.assigned} == set(USERS[1:3])


async def _call_here(timing: ScheduleTiming, function: Callable[..., object], *arguments: object) -> object:
    """Evaluate a cron expression without a thread, which would need an event loop."""
    return function(*arguments)


@pytest.mark.parametrize(("do_turns_wait", "pause_s"), [(False, 0.04), (True, 0.2)])
def test_tasks_that_are_due_together_wake_in_slices(
    monkeypatch: pytest.MonkeyPatch, do_turns_wait: bool, pause_s: float
) -> None:
    """Waking each takes a millisecond. No tick takes long, and the loop is free between them."""
    fleet = Fleet()
    for number in range(100):
        fleet.submit(user=f"user{number}", delay_s=600)
    node = fleet.worker.node
    pool = node.dispatcher.pool("default")
    release = pool.release

    def release_slowly(entry: QueueEntry) -> None:
        fleet.clock.advance(0.001)
        release(entry)

    monkeypatch.setattr(pool, "release", release_slowly)
    if do_turns_wait:
        node.dispatcher.foreground.delayed_s[POOL] = fleet.clock.monotonic() + 600
    fleet.wait(600)
    assert node.wake_at_s - fleet.clock.monotonic() == pytest.approx(pause_s, abs=0.005)
    assert 0 < fleet.metrics()["queue_depth"] < 20
    for _ in range(20):
        fleet.wait(node.wake_at_s - fleet.clock.monotonic())
    assert fleet.metrics()["queue_depth"] == 100
