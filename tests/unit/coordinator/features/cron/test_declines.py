"""Declined dispatches, with the leader's cron controller on the real state machine."""

from __future__ import annotations

from dataclasses import replace

import pytest

from coordinator.api.v1 import command_pb2
from coordinator.common.model import WallMs
from coordinator.common.model.cron import CronJobSpec, LaunchState, OverlapPolicy, RetryPolicy
from coordinator.features.cron.codec import job_spec_to_proto
from coordinator.features.cron.launches.open_launches import StarvedLaunches, sort_by_priority
from coordinator.features.cron.launches.worker_slots import SLOTS_ASSUMED, WorkerSlots
from coordinator.features.cron.machine.tables import JOBS, LAUNCHES
from tests.support.drivers.cron import CronHarness, report_of
from tests.unit.coordinator.features.cron.test_retries import attempts, minutely, ordered


def orders(harness: CronHarness) -> list[tuple[str, int]]:
    """Return the worker and attempt of each dispatch."""
    return [(order.node_id, order.launch.attempt) for order in harness.orders]


def declined_by_all(**fields: object) -> CronHarness:
    """Return a cluster whose three workers have declined the first launch."""
    harness = ordered(start=False, **fields)
    for _ in range(3):
        harness.decline(harness.orders[-1])
    return harness


@pytest.mark.parametrize("retry", RetryPolicy)
def test_a_declined_launch_goes_to_a_standby_at_once(retry: RetryPolicy) -> None:
    """A declined attempt never started, so any policy retries it at once with a new number; the decline is acked."""
    harness = ordered(start=False, retry=retry)
    harness.decline(harness.orders[0])
    assert attempts(harness) == [(2, "w2", "COMMITTED")]
    assert orders(harness) == [("w1", 1), ("w2", 2)]
    assert harness.launch(60).reason == "w1 declined: no slot is free"
    assert {(ack.attempt, ack.refusal) for ack in harness.acks} == {(1, "")}
    harness.finish(harness.orders[1])
    assert attempts(harness) == [(2, "w2", "SUCCEEDED")]


@pytest.mark.parametrize("retry", RetryPolicy)
def test_launch_declined_by_all_waits_for_a_free_slot(retry: RetryPolicy) -> None:
    """Nothing is dispatched or proposed until a worker has a free slot; that worker gets the launch."""
    harness = declined_by_all(retry=retry)
    assert attempts(harness) == [(3, "", "WAITING")]
    proposed = len(harness.proposed)
    for _ in range(20):
        harness.advance(0.5)
        for name in ("w1", "w2", "w3"):
            harness.heartbeat(name, slots_free=0)
    assert len(harness.proposed) == proposed
    harness.heartbeat("w3", slots_free=2)
    assert orders(harness) == [("w1", 1), ("w2", 2), ("w3", 3), ("w3", 4)]
    assert harness.launch(60).attempts_counted == 1
    harness.finish(harness.orders[-1])
    assert attempts(harness) == [(4, "w3", "SUCCEEDED")]


def test_launch_without_a_slot_is_missed_at_its_start_deadline() -> None:
    """The deadline counts from the first decline, however often the launch is declined until then."""
    harness = declined_by_all(start_deadline_s=30.0)
    for _ in range(29):
        harness.advance(1)
        harness.heartbeat("w2", slots_free=1)
        if harness.orders[-1].launch.attempt == harness.launch(60).attempt:
            harness.decline(harness.orders[-1])
    assert harness.launch(60).state is LaunchState.WAITING
    assert harness.launch(60).attempt == 3 + 29
    harness.advance(1.1)
    launch = harness.launch(60)
    assert launch.state is LaunchState.MISSED
    slots = "w1 has no free slot, w2 has no free slot, w3 has no free slot"
    assert launch.reason == f"no worker could run it: {slots}"


def test_one_free_slot_gets_one_launch_the_most_urgent() -> None:
    """One free slot gets one launch: the lowest priority class first, then the earliest due."""
    allow = {"overlap": OverlapPolicy.ALLOW, "schedule": "* * * * * *", "command": ("true",)}
    specs = [CronJobSpec(id=f"job-{n}", priority_class=n, **allow) for n in (4, 2, 3)]  # type: ignore[arg-type]
    harness = CronHarness(*specs, workers=("w1",))
    harness.lead()
    harness.heartbeat("w1", slots_free=0)
    for _ in range(3):
        seen = len(harness.orders)
        harness.advance(1)
        for order in harness.orders[seen:]:
            harness.decline(order)
    seen = len(harness.orders)
    harness.heartbeat("w1", slots_free=1)
    assert [(it.launch.job_id, it.launch.attempt) for it in harness.orders[seen:]] == [("job-2", 1)]
    first = harness.orders[-1]
    assert first.launch.scheduled_at_ms == min(it.scheduled_at_ms for it in harness.history("job-2"))
    harness.start(first)
    harness.heartbeat("w1", first.launch, slots_free=0)
    assert len(harness.orders) == seen + 1
    harness.finish(first)  # The result frees the slot before the next heartbeat does.
    assert [it.launch.job_id for it in harness.orders[seen:]] == ["job-2", "job-2"]


def test_result_of_an_abandoned_attempt_frees_its_slot() -> None:
    """The result of an abandoned attempt is refused, but frees its slot without waiting for a heartbeat."""
    harness = CronHarness(minutely(retry=RetryPolicy.NEVER, start_deadline_s=2.0), workers=("w1",))
    harness.lead()
    harness.advance(65)
    harness.shut_down("w1")
    harness.add_worker("w1")
    assert attempts(harness) == [(1, "w1", "LOST")]
    given_up = harness.orders[0].launch
    harness.start(harness.orders[0])  # The agent had stalled and now starts the buffered dispatch.
    harness.heartbeat("w1", given_up, slots_free=0)
    assert [stop.reason for stop in harness.stops] == ["attempt 1 was abandoned"]
    harness.advance(55)
    assert attempts(harness, 120) == [(0, "", "WAITING")]
    harness.report("w1", report_of(given_up, LaunchState.CANCELLED))
    assert harness.acks[-1].refusal == "the launch has ended as LOST"
    assert attempts(harness, 120) == [(1, "w1", "COMMITTED")]


def test_in_flight_dispatch_occupies_a_slot() -> None:
    """A heartbeat sent before the dispatch arrived does not make the slot available again."""
    harness = declined_by_all(overlap=OverlapPolicy.ALLOW, start_deadline_s=300.0)
    harness.advance(60)
    harness.decline(harness.orders[-1])
    harness.heartbeat("w2", slots_free=1)
    seen = len(harness.orders)
    harness.heartbeat("w2", slots_free=1)
    assert len(harness.orders) == seen


def test_owner_without_free_slots_is_skipped() -> None:
    """A due launch goes to the first worker that reported a free slot, or waits if none did."""
    harness = CronHarness(minutely(overlap=OverlapPolicy.ALLOW))
    harness.lead()
    harness.heartbeat("w1", slots_free=0)
    harness.heartbeat("w2", slots_free=3)
    harness.advance(60)
    assert orders(harness) == [("w2", 1)]
    harness.finish(harness.orders[0])
    for name in ("w2", "w3"):
        harness.heartbeat(name, slots_free=0)
    harness.advance(60)
    assert orders(harness) == [("w2", 1)]
    assert attempts(harness, 120) == [(0, "", "WAITING")]


def test_worker_that_rejected_the_job_is_skipped() -> None:
    """Workers that rejected the job are skipped; once all have, the launch is missed with their reasons."""
    harness = ordered(start=False, start_deadline_s=20.0)
    for name in ("w1", "w2", "w3"):
        assert harness.orders[-1].node_id == name
        harness.decline(harness.orders[-1], unfit=True)
    for _ in range(19):
        harness.advance(1)
        for name in ("w1", "w2", "w3"):
            harness.heartbeat(name, slots_free=5)
    assert len(harness.orders) == 3
    harness.advance(2)
    launch = harness.launch(60)
    assert launch.state is LaunchState.MISSED
    assert launch.reason.startswith(
        "no worker could run it: w1 rejected the job: it needs a POSIX system, w2 rejected the job:"
    )


def test_declines_do_not_count_as_attempts() -> None:
    """A decline does not count toward attempts_max; a lost attempt does."""
    harness = ordered(start=False, attempts_max=2)
    harness.decline(harness.orders[-1])
    harness.start(harness.orders[-1])
    harness.expire("w2")
    harness.advance(2)
    assert attempts(harness) == [(2, "w2", "LOST"), (3, "w3", "COMMITTED")]
    harness.shut_down(harness.orders[-1].node_id)
    launch = harness.launch(60)
    assert (launch.attempt, launch.state) == (3, LaunchState.LOST)
    assert launch.reason.endswith("attempt 3 was the last")


def test_declined_cancelled_launch_is_not_redispatched() -> None:
    """A cancelled launch that is declined is not dispatched to another worker."""
    harness = ordered(start=False)
    harness.cancel(60)
    harness.decline(harness.orders[0])
    assert attempts(harness) == [(1, "", "CANCELLED")]  # It never ran.
    assert harness.launch(60).reason == "enough"
    harness.advance(30)
    assert orders(harness) == [("w1", 1)]


@pytest.mark.parametrize("retry", RetryPolicy)
def test_dispatch_is_not_resent_while_a_decline_is_unresolved(retry: RetryPolicy) -> None:
    """While the outcome of a decline is unknown, the old dispatch is not resent on a new session."""
    harness = ordered(start=False, retry=retry)
    harness.hold = True
    harness.decline(harness.orders[0])
    in_doubt = harness.held[0].command
    harness.release(lose=True)
    harness.open_session("w1", session=2)
    harness.advance(0.6)
    assert orders(harness) == [("w1", 1)]
    harness.apply(in_doubt)
    harness.hold = False
    harness.advance(2)
    assert orders(harness) == [("w1", 1), ("w2", 2)]
    assert attempts(harness) == [(2, "w2", "COMMITTED")]


def test_decline_of_an_ended_attempt_is_answered() -> None:
    """A repeated decline of an ended attempt is acked; one from another worker is refused."""
    harness = ordered(start=False)
    first = harness.orders[0]
    harness.decline(first)
    second = harness.orders[1]
    harness.acks.clear()
    harness.decline(first)
    harness.finish(second)
    harness.decline(first)
    assert [ack.refusal for ack in harness.acks if ack.attempt == 1] == ["", ""]
    harness.advance(60)
    third = harness.orders[-1]
    harness.decline(replace(third, node_id="w3"))
    assert harness.acks[-1].refusal == "this attempt belongs to w2"


def test_slots_are_a_hint() -> None:
    """A worker is assumed to have free slots until it reports; dispatches and results adjust the count in between."""
    slots = WorkerSlots()
    assert slots.choose(["w1", "w2"], avoid="w1") == "w2"
    assert slots.choose(["w1"], avoid="w1") == "w1"
    assert slots.choose([]) == ""
    slots.put("w1", 1)
    slots.take("w1")
    assert (slots.has_free("w1"), slots.choose(["w1", "w2"])) == (False, "w2")
    slots.release("w1")
    assert slots.has_free("w1")
    slots.put("w1", -2)
    assert not slots.has_free("w1")
    slots.forget("w1")
    assert slots.has_free("w1")


def test_rejected_launch_is_retried_after_a_job_or_session_change() -> None:
    """A rejected launch is tried again after the job changes or the worker opens a new session."""
    harness = ordered(start=False, start_deadline_s=300.0)
    for name in ("w1", "w2", "w3"):
        harness.decline(harness.orders[-1], unfit=True)
        harness.heartbeat(name, slots_free=5)
    assert len(harness.orders) == 3
    harness.open_session("w2", session=2)
    harness.heartbeat("w2", slots_free=5, session=2)
    assert orders(harness)[3:] == [("w2", 4)]
    harness.decline(harness.orders[-1], unfit=True, session=2)
    spec = replace(JOBS.of(harness.state)["tick"].spec, command=("true", "now"))
    harness.accept(apply_job=command_pb2.ApplyJob(spec=job_spec_to_proto(spec), source="api"))
    assert orders(harness)[4:] == [("w1", 5)]


def test_new_leader_limits_dispatches_until_workers_report_slots() -> None:
    """A worker that has not reported its slots gets at most SLOTS_ASSUMED launches, the most urgent first."""
    allow = {"overlap": OverlapPolicy.ALLOW, "overlap_limit": 50, "command": ("true",), "start_deadline_s": 300.0}
    specs = [
        CronJobSpec(id=f"job-{n:02}", schedule="* * * * *", priority_class=n % 7, **allow)  # type: ignore[arg-type]
        for n in range(2 * SLOTS_ASSUMED)
    ]
    harness = CronHarness(*specs, workers=("w1",))
    harness.lead()
    harness.heartbeat("w1", slots_free=0)
    harness.advance(60)
    for order in list(harness.orders):
        harness.decline(order)
    harness.proposed.clear()
    harness.lead()
    jobs = [command.assign_launch.job_id for command in harness.proposed]
    classes = [JOBS.of(harness.state)[job_id].spec.priority_class for job_id in jobs]
    assert len(classes) == SLOTS_ASSUMED
    assert classes == sorted(classes)
    assert max(classes) == 3


def test_starved_launches_are_ordered_by_priority() -> None:
    """Starved launches are ordered by priority class, then due time; adding one twice has no effect."""
    harness = CronHarness(*(replace(minutely(), id=f"job-{n}", priority_class=n % 3) for n in range(6)))
    harness.lead()
    harness.advance(120)
    keys = sorted(LAUNCHES.of(harness.state))
    starved = StarvedLaunches()
    for key in (*keys, *reversed(keys)):
        starved.add(harness.state, key)
    starved.discard(keys[3])
    starved.discard(("nobody", WallMs(0)))
    assert list(starved) == [key for key in sort_by_priority(harness.state, keys) if key != keys[3]]
    for key in starved:
        starved.discard(key)
    assert not starved
