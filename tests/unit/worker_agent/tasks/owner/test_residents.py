"""The leases of resident programs, and the routing of their turns."""

from copy import copy
from typing import Any

import pytest

from coordinator.api.v1.catalog_pb2 import TaskDefinition
from coordinator.api.v1.dispatch_pb2 import THROTTLE_SCOPE_USER
from coordinator.features.blobs.reference import RESIDENT_PREFIX
from tests.support.drivers.owner import DAY_S, NAMES, POOL, Attempt, Fleet
from tests.unit.worker_agent.tasks.owner.test_suspension import suspend
from worker_agent.tasks.owner import residents


def declare(fleet: Fleet, memory_mb: int) -> None:
    fleet.catalog = copy(fleet.catalog)
    fleet.catalog.tasks["notes"].CopyFrom(TaskDefinition(name="notes", pool=POOL, resident_memory_mb=memory_mb))
    fleet.deploy()


def attach(fleet: Fleet, instance_id: str, free_mb: int, slots: int = 4) -> None:
    fleet.attach(instance_id, slots, [*NAMES, "notes"], resident_free_mb=free_mb, resident_room_mb=free_mb)


@pytest.fixture
def fleet() -> Fleet:
    """Return two instances, of which w2 has more memory."""
    declare(fleet := Fleet(), 100)
    attach(fleet, "w1", 100)
    attach(fleet, "w2", 200)
    return fleet


def running(fleet: Fleet) -> list[str]:
    return [f"{each.assignment.name} on {each.instance.hello.instance_id}" for each in fleet.assigned]


def park_turn(fleet: Fleet) -> str:
    """Submit a task whose first attempt needs the resident."""
    fleet.submit(user="ann")
    return fleet.assigned[-1].finish("RELEASED", resident="notes")


def report(lease: Attempt, state: str) -> None:
    lease.report(resident={"state": state}, idle_since_unix_ms=int(state != "starting"))


def awake(fleet: Fleet) -> Attempt:
    """Run one turn, and return the lease."""
    park_turn(fleet)
    report(lease := fleet.assigned[0], "idle")
    fleet.assigned[1].finish()
    return lease


def checkpoint(lease: Attempt) -> dict[str, Any]:
    mutations = [{"key": RESIDENT_PREFIX + "notes", "put": b"root"}]
    return {
        "lease": {"task_id": lease.task_id, "attempt": lease.assignment.attempt},
        "appends": {"mutations": mutations},
    }


def test_a_parked_turn_and_the_lease_outlast_failovers(fleet: Fleet) -> None:
    turn = park_turn(fleet)
    report(lease := fleet.assigned[0], "starting")
    fleet.failover()
    assert running(fleet) == ["notes on w2"]
    assert "waits for resident notes" in fleet.reason(turn)
    report(lease, "idle")
    fleet.failover()
    fleet.wait(60)
    assert running(fleet) == ["notes on w2", "work on w2"]
    assert fleet.assigned[0] is lease
    assert fleet.assigned[1].assignment.resident_attempt_id == lease.held.id


def test_a_turn_that_waits_for_a_slot_on_the_holder_follows_the_lease(fleet: Fleet) -> None:
    park_turn(fleet)
    attach(fleet, "w2", 200, slots=1)  # In this rig, the lease has that slot.
    report(fleet.assigned[0], "idle")
    fleet.failover()
    assert running(fleet) == ["notes on w2"]
    fleet.kill("w2")
    fleet.wait(20)
    assert running(fleet) == ["notes on w1"]
    assert not fleet.assigned[0].assignment.is_released
    report(fleet.assigned[0], "idle")
    assert running(fleet) == ["notes on w1", "work on w1"]


def test_a_turn_waits_while_the_program_stops_and_then_wakes_it(fleet: Fleet) -> None:
    report(lease := awake(fleet), "stopping")
    park_turn(fleet)
    assert fleet.assigned == [lease]
    lease.finish(result="0")
    assert running(fleet) == ["notes on w2"]
    assert fleet.assigned[0].assignment.is_released


def test_only_the_current_lease_stores_a_checkpoint(fleet: Fleet) -> None:
    lease = awake(fleet)
    fleet.submit(user="ann")
    (turn := fleet.assigned[1]).write(**checkpoint(lease))
    fleet.submit(user="bob")
    (stranger := fleet.assigned[2]).write(**checkpoint(lease))
    assert (turn.revocation, "lost the lease" in stranger.revocation) == ("", True)
    lease.finish("RELEASED")
    turn.write(**checkpoint(lease))
    assert "lost the lease" in turn.revocation
    assert fleet.task(turn.task_id).failures == 0


def test_the_wake_time_outlasts_a_failover_and_a_suspension(fleet: Fleet) -> None:
    awake(fleet).finish(result=str(fleet.clock.wall_ms() + 1000 * DAY_S))
    fleet.failover()
    fleet.wait(DAY_S - 1)
    assert not fleet.assigned
    suspend(fleet)
    fleet.wait(2)
    assert not fleet.assigned
    suspend(fleet, False)
    assert running(fleet) == ["notes on w2"]


def test_a_program_that_cannot_start_fails_its_turns_and_backs_off(fleet: Fleet) -> None:
    turn = park_turn(fleet)
    for delay_s in (residents.BACKOFF_S_MIN, 2 * residents.BACKOFF_S_MIN):
        for _ in range(residents.ATTEMPTS_MAX):
            fleet.wait(10)
            fleet.finish("FAILED", error="no settings")
        assert fleet.states(turn, park_turn(fleet)) == "failed failed"
        fleet.wait(delay_s - 1)
        assert not fleet.assigned
        fleet.wait(1)
    assert "no settings" in fleet.task(turn).error


@pytest.mark.parametrize(("state", "is_isolated"), [("idle", False), ("busy", True), ("starting", True)])
def test_after_a_crash_only_a_suspect_gets_its_own_process(fleet: Fleet, state: str, is_isolated: bool) -> None:
    report(lease := awake(fleet), state)
    lease.finish("CRASHED")
    fleet.wait(10)
    assert fleet.assigned[0].assignment.isolate == is_isolated


@pytest.mark.parametrize("wait_s", [11, 600])
def test_an_exhausted_budget_keeps_it_asleep_until_a_turn_comes(fleet: Fleet, wait_s: float) -> None:
    awake(fleet).finish("RELEASED", throttle=THROTTLE_SCOPE_USER, retry_after_s=10)
    fleet.wait(wait_s)
    assert not fleet.assigned
    park_turn(fleet)
    assert running(fleet) == ["notes on w2"]


def test_a_turn_that_comes_while_a_quota_stops_it_starts_it_again(fleet: Fleet) -> None:
    """The turn does not wait out the pause of a resident that nobody needs."""
    lease = awake(fleet)
    report(lease, "stopping")
    park_turn(fleet)
    lease.finish("RELEASED", throttle=THROTTLE_SCOPE_USER, retry_after_s=10)
    assert not fleet.assigned
    fleet.wait(11)
    assert running(fleet) == ["notes on w2"]


@pytest.mark.parametrize("fails_over", [False, True])
def test_a_resident_that_fits_nowhere_starts_once_a_deployment_makes_it_fit(fleet: Fleet, fails_over: bool) -> None:
    declare(fleet, 1000)
    turn = park_turn(fleet)
    assert "it needs 1000 MiB" in fleet.reason(turn)
    fleet.cancel(turn)
    owner = fleet.worker.owner
    assert not owner.residents.by_tenant[owner.tenant("ann")]["notes"].turns
    declare(fleet, 150)
    if fails_over:
        fleet.failover()
    fleet.wait(2)
    assert running(fleet) == ["notes on w2"]
    assert fleet.assigned[0].assignment.resident_memory_mb == 150
