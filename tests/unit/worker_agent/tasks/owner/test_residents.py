"""The leases of resident programs, and the routing of their turns."""

import json
from copy import copy
from typing import Any

import pytest

from coordinator.api.v1.catalog_pb2 import TaskDefinition
from coordinator.api.v1.dispatch_pb2 import THROTTLE_SCOPE_USER
from coordinator.api.v1.resident_pb2 import ResidentInfo
from coordinator.api.v1.task_pb2 import ListResidentsRequest, ListResidentsResponse, RunResidentCommandRequest
from coordinator.common.model.errors import Refused
from coordinator.features.blobs.reference import RESIDENT_PREFIX
from coordinator.fleet.tasks.model import RESIDENT_FULL
from tests.support.drivers.owner import DAY_S, NAMES, POOL, Attempt, Fleet
from tests.unit.worker_agent.tasks.owner.test_suspension import suspend
from worker_agent.tasks.owner import resident_admin, residents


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


def checkpoint(lease: Attempt, **used: int) -> dict[str, Any]:
    size = {"bytes_max": 100, "files_max": 100, **used}
    mutations = [{"key": RESIDENT_PREFIX + "notes", "put": b"root"}]
    return {
        "lease": {"task_id": lease.task_id, "attempt": lease.assignment.attempt, "size": size},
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


def listed(fleet: Fleet) -> ResidentInfo:
    page = ListResidentsResponse()
    list(resident_admin.list_residents([fleet.worker.owner], ListResidentsRequest(user="ann"), page))
    return page.residents[0]


@pytest.mark.parametrize("nearly_full", [{"bytes": 81}, {"files": 81}])
def test_a_nearly_full_resident_is_counted_while_it_sleeps(fleet: Fleet, nearly_full: dict[str, int]) -> None:
    lease = awake(fleet)
    lease.write(**checkpoint(lease, **nearly_full))
    lease.finish(result="0")
    fleet.failover()
    assert (fleet.metrics()["residents_nearly_full"], fleet.metrics()["dead_letters"]) == (1, 0)
    assert listed(fleet).reason == "its files are near their limit"

    lease = awake(fleet)
    lease.write(**checkpoint(lease, bytes=80, files=80))
    assert (fleet.metrics()["residents_nearly_full"], listed(fleet).size.bytes) == (0, 80)


def test_a_resident_that_has_outgrown_its_limit_still_takes_turns(fleet: Fleet) -> None:
    """Neither a turn that waits nor a later one fails, since either may delete files."""
    report(lease := awake(fleet), "stopping")
    turn = park_turn(fleet)
    lease.finish("REJECTED", error="too large", error_code=RESIDENT_FULL)
    assert (fleet.states(turn), running(fleet)) == ("waiting", ["notes on w2"])

    fleet.cancel(turn)
    fleet.finish("REJECTED", error="too large", error_code=RESIDENT_FULL)
    assert listed(fleet).state == "backing off"
    assert (fleet.states(park_turn(fleet)), running(fleet)) == ("waiting", ["notes on w2"])


def test_a_failed_start_is_retried_on_another_instance(fleet: Fleet) -> None:
    """The roomiest one may lack the version that the user's files need."""
    park_turn(fleet)
    fleet.finish("FAILED", error="no such program")
    fleet.wait(10)
    assert running(fleet) == ["notes on w1"]


def run_command(fleet: Fleet, request_id: str = "first") -> str:
    owner = fleet.worker.owner
    request = RunResidentCommandRequest(user="ann", name="notes", arguments=["ls"], request_id=request_id)
    task_id = fleet.worker.apply(resident_admin.run_command, owner, owner.tenant("ann"), request)
    fleet.settle()
    return task_id


def arguments(fleet: Fleet) -> list[Any]:
    return [json.loads(each.assignment.arguments) for each in fleet.assigned]


@pytest.mark.parametrize("is_awake", [False, True])
def test_a_command_runs_once_in_place_of_the_program_and_keeps_its_wake_time(fleet: Fleet, is_awake: bool) -> None:
    lease = awake(fleet)
    wake_time = str(fleet.clock.wall_ms() + 1000 * DAY_S)
    if is_awake:
        task_id = run_command(fleet)
        assert fleet.assigned == [lease]
        lease.finish(result=wake_time)
    else:
        lease.finish(result=wake_time)
        task_id = run_command(fleet)
    fleet.failover()
    assert arguments(fleet) == [{"command": ["ls"]}]
    with pytest.raises(Refused, match="another command"):
        run_command(fleet, "second")

    fleet.finish(result="{}")
    assert (run_command(fleet), fleet.states(task_id)) == (task_id, "succeeded")
    fleet.wait(DAY_S - 60)
    assert not fleet.assigned
    fleet.wait(60)
    assert arguments(fleet) == [{}]


@pytest.mark.parametrize("outcome", ["SUCCEEDED", "REJECTED"])
def test_turns_wait_for_a_command_and_run_however_it_ends(fleet: Fleet, outcome: str) -> None:
    lease = awake(fleet)
    run_command(fleet)
    lease.finish("REJECTED", error="it fails as it stops")
    turn = park_turn(fleet)
    assert arguments(fleet) == [{"command": ["ls"]}]
    fleet.finish(outcome)
    assert (fleet.states(turn), arguments(fleet)) == ("waiting", [{}])


@pytest.mark.parametrize("is_stored", [False, True])
def test_a_lost_command_is_repeated_only_if_its_changes_are_lost_too(fleet: Fleet, is_stored: bool) -> None:
    awake(fleet).finish(result="0")
    task_id = run_command(fleet)
    if is_stored:
        fleet.assigned[0].write(**checkpoint(fleet.assigned[0]))
    fleet.kill("w2")
    fleet.wait(20)
    assert arguments(fleet) == ([] if is_stored else [{"command": ["ls"]}])
    assert ("changes are stored" in fleet.task(task_id).error) == is_stored
