"""How long tasks are kept, and how they are listed."""

from __future__ import annotations

import json
from copy import copy
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from coordinator.api.v1 import state_pb2
from coordinator.api.v1.blob_pb2 import BlobHolder
from coordinator.api.v1.task_pb2 import JournalEntry, KeptKey, ListTasksRequest, ListTasksResponse
from coordinator.apps.threads.model import CHANNEL_DEADLINE_S
from coordinator.common.config.sections.tasks import TaskSettings
from coordinator.common.model import HASH_SPACE
from coordinator.common.model.errors import InvalidRequest, QueueFull, Refused
from coordinator.common.model.scope import Scope
from tests.support.drivers.owner import DAY_S, Fleet
from worker_agent.cluster.state import bulk, writes
from worker_agent.cluster.state.export import ShardExport
from worker_agent.cluster.state.walks import WalkThrottle
from worker_agent.tasks.owner import listing
from worker_agent.tasks.owner.lifecycle import EXPIRED, FAILED, SUCCEEDED
from worker_agent.tasks.owner.machine import Owner
from worker_agent.tasks.owner.retention import YOUNG_LEASES, released_holders
from worker_agent.tasks.owner.store.journal import read_arguments, read_outputs
from worker_agent.tasks.owner.store.rows import log_prefix

GONE = f"{0:016x}-{0:024x}"


def listed(fleet: Fleet, **filters: Any) -> list[str]:
    page = ListTasksResponse()
    for _ in listing.list_tasks([fleet.worker.owner], ListTasksRequest(**filters), scope=Scope(), page=page):
        pass
    assert "secret" not in str(page)
    return [task.id for task in page.tasks]


@pytest.mark.parametrize("state", ["succeeded", "failed", "expired"])
@pytest.mark.parametrize("words", [1, 1_000])
def test_a_system_task_keeps_no_message_however_it_ends(fleet: Fleet, state: str, words: int) -> None:
    """Erasing the message's sender would not reach this copy. Without it, the task cannot run again."""
    fleet.catalog = copy(fleet.catalog)
    fleet.catalog.tasks["work"].cross_user = True
    fleet.deploy()
    task = fleet.submit(user="channels.directory.7", arguments=json.dumps({"text": "private " * words}), deadline_s=60)
    if state == "expired":
        fleet.wait(61)
    else:
        fleet.attach()
        fleet.assigned[0].write(steps=[b"private step"])
        fleet.finish("REJECTED" if state == "failed" else "SUCCEEDED")
    assert fleet.states(task) == state
    tenant, row = fleet.worker.owner.find(task)
    assert read_arguments(tenant, row) == "{}"
    assert not tenant.keys(log_prefix(row))
    if state != "succeeded":
        with pytest.raises(Refused, match="drop it"):
            fleet.on_task(Owner.redrive, task)


@pytest.mark.parametrize("user", ["ann", ""])
def test_an_idempotency_key_lives_exactly_as_long_as_its_task(fleet: Fleet, user: str) -> None:
    """A dead letter is kept for longer. Nothing of either remains, however long their journals are."""
    fleet.attach()
    task = fleet.submit(user=user, idempotency_key="k")
    for _ in range(250):
        fleet.assigned[0].write(steps=[b"step"])
    fleet.finish(result="1")
    dead = fleet.submit(user=user)
    fleet.finish("REJECTED")
    fleet.failover()
    fleet.sweep(DAY_S - 1)
    assert fleet.task(fleet.submit(user=user, idempotency_key="k")).result == "1"
    fleet.sweep(1)
    assert fleet.states(task, dead) == "gone failed"
    fleet.sweep(6 * DAY_S)
    assert not fleet.worker.rows.users("", 1)
    assert fleet.submit(user=user, idempotency_key="k") == fleet.finish() == task


@pytest.mark.parametrize("fields", [{}, {"user": "ann"}, {"name": "line"}, {"delay_s": 60}])
def test_work_that_expires_in_its_queue_is_a_dead_letter(fields: dict[str, Any]) -> None:
    """It outlasts results, a failover and a full shard, and a redrive takes it off the alert's count."""
    fleet = Fleet(TaskSettings(history_bytes_max=1_024))
    task = fleet.submit(arguments=json.dumps({"text": "x" * 2_000}), **fields)
    fleet.wait(DAY_S)
    fleet.failover()
    fleet.sweep(7 * DAY_S - 1)
    assert listed(fleet, only_dead_letters=True) == listed(fleet, states=[EXPIRED]) == [task]
    assert not listed(fleet, states=[FAILED])
    assert fleet.metrics()["dead_letters"] == fleet.metrics()["expired_dead_letters"] == 1
    fleet.on_task(Owner.redrive, task)
    fleet.attach()
    assert [each.assignment.arguments for each in fleet.assigned] == [json.dumps({"text": "x" * 2_000})]
    assert fleet.metrics()["dead_letters"] == fleet.metrics()["expired_dead_letters"] == 0


@pytest.mark.parametrize(("deadline_s", "is_dead"), [(CHANNEL_DEADLINE_S, True), (30, False)])
def test_a_channels_own_deadline_is_not_a_callers(fleet: Fleet, deadline_s: float, is_dead: bool) -> None:
    """A caller on the phone waits for seconds."""
    fleet.catalog = copy(fleet.catalog)
    fleet.catalog.tasks["work"].traits.outlasts_outages = True
    fleet.deploy()
    task = fleet.submit(user="ann", deadline_s=deadline_s)
    fleet.wait(deadline_s)
    assert (fleet.states(task), listed(fleet, user="ann", only_dead_letters=True)) == ("expired", [task] * is_dead)


def test_a_task_that_misses_its_deadline_can_be_redriven_but_is_no_dead_letter(fleet: Fleet) -> None:
    """The new result gets a full time to live."""
    task = fleet.submit(deadline_s=1)
    fleet.wait(2)
    fleet.failover()
    fleet.sweep(0.9 * DAY_S)
    assert (listed(fleet, states=[EXPIRED]), fleet.metrics()["dead_letters"]) == ([task], 0)
    fleet.on_task(Owner.redrive, task)
    fleet.attach()
    fleet.finish()
    fleet.sweep(0.9 * DAY_S)
    assert fleet.states(task) == "succeeded"


def test_the_budget_takes_the_oldest_results_of_the_heaviest_user() -> None:
    """It spares dead letters, and results that their callers have had no time to fetch."""
    fleet, ids = Fleet(TaskSettings(history_bytes_max=100_000)), []
    fleet.attach()
    for number, user in enumerate(["bob"] + ["ann"] * 12):
        ids.append(fleet.submit(user=user))
        fleet.finish("REJECTED" if number == 1 else "SUCCEEDED", result="1" * 10_000)
        fleet.wait(0.01)
    fleet.failover()
    fleet.sweep()
    assert listed(fleet) == ids[::-1]
    fleet.sweep(YOUNG_LEASES * fleet.settings.lease_s)
    assert listed(fleet) == [*ids[:2], *ids[-7:]][::-1]


def run_with_key(fleet: Fleet, key: str, *, user: str = "ann", name: str = "work", result: str = "1") -> str:
    """Submit a task with large arguments and a large journal, and run it unless it exists."""
    arguments = json.dumps({"text": "x" * 5_500})
    task = fleet.submit(name, user=user, arguments=arguments, idempotency_key=key, kept_key=KeptKey())
    while fleet.assigned:
        output = JournalEntry(kind="output", value='"paid"')
        fleet.assigned[0].write(steps=[fleet.rng.randbytes(10_000)], lines=[b"line"], outputs=[output])
        fleet.finish(result=result)
    return task


def sweep_when_old_enough(fleet: Fleet) -> None:
    fleet.sweep(YOUNG_LEASES * fleet.settings.lease_s)


@pytest.mark.parametrize("name", ["work", "line"])
@pytest.mark.parametrize("user", ["ann", ""])
def test_a_key_lasts_for_its_time_in_a_full_shard(user: str, name: str) -> None:
    """The journal and the arguments go. The outcome stays for a day, and then nothing does."""
    fleet = Fleet(TaskSettings(history_bytes_max=16_000))
    fleet.attach()
    task_id = run_with_key(fleet, "k", user=user, name=name)
    finished_ms = fleet.task(task_id).finished_unix_ms
    sweep_when_old_enough(fleet)
    fleet.failover()
    fleet.sweep(DAY_S - 60)

    assert run_with_key(fleet, "k", user=user, name=name) == task_id
    task = fleet.task(task_id)
    assert (task.result, task.finished_unix_ms, task.arguments, task.is_trimmed) == ("1", finished_ms, "", True)
    tenant, row = fleet.worker.owner.find(task_id)
    assert [each.value for each in read_outputs(tenant, row, after=0)] == ['"paid"']
    assert fleet.worker.rows.size(tenant.name).bytes <= tenant.totals.trimmed_bytes < 2_000
    assert (len(listed(fleet, states=[SUCCEEDED])), fleet.metrics()["dead_letters"]) == (1, 0)
    fleet.sweep(60)
    assert not fleet.worker.rows.users("", 1)


def test_kept_outcomes_count_only_against_their_user() -> None:
    """They take nobody's history, and stop neither that user's repeats nor work without a key."""
    fleet = Fleet(TaskSettings(history_bytes_max=50_000, user_bytes_max=100_000))
    fleet.attach()
    bobs = run_with_key(fleet, "k", user="bob")
    anns = [run_with_key(fleet, str(number), result="1" * 30_000) for number in range(4)]
    sweep_when_old_enough(fleet)
    sweep_when_old_enough(fleet)
    assert [fleet.task(each).is_trimmed for each in (bobs, *anns)] == [False, True, True, True, True]
    assert not fleet.worker.owner.retention.is_over_budget

    with pytest.raises(QueueFull, match=r"user 'ann'.*idempotency keys") as refusal:
        run_with_key(fleet, "new")
    assert refusal.value.is_user_limit
    assert run_with_key(fleet, "0") == anns[0]
    assert fleet.submit(user="ann") == fleet.finish()
    assert fleet.states(run_with_key(fleet, "new", user="bob")) == "succeeded"
    fleet.sweep(DAY_S)
    assert fleet.states(run_with_key(fleet, "new")) == "succeeded"


def test_a_taken_message_keeps_the_outcome_of_its_taker() -> None:
    """The taker has no key of its own, and its journal still goes."""
    fleet = Fleet(TaskSettings(history_bytes_max=16_000))
    fleet.attach()
    taker = fleet.submit("chat", user="ann", arguments=json.dumps({"text": "x" * 5_500}))
    message = fleet.submit("chat", user="ann", idempotency_key="k", kept_key=KeptKey())
    fleet.assigned[0].write(steps=[fleet.rng.randbytes(10_000)])
    fleet.assigned[0].ask(take={"room": 1})
    fleet.finish(result="1", write={"changes": {"taken": [message]}})
    sweep_when_old_enough(fleet)
    assert (fleet.task(taker).is_trimmed, fleet.task(message).result) == (True, "1")
    fleet.sweep(DAY_S)
    fleet.sweep(DAY_S)
    assert not fleet.worker.rows.users("", 1)


def test_a_trimmed_task_cannot_run_again() -> None:
    """It would repeat its steps, without its arguments."""
    fleet = Fleet(TaskSettings(history_bytes_max=1_024))
    arguments = json.dumps({"text": "x" * 5_000})
    task = fleet.submit(arguments=arguments, deadline_s=1, idempotency_key="k", kept_key=KeptKey())
    fleet.wait(1)
    sweep_when_old_enough(fleet)
    with pytest.raises(Refused, match="new idempotency key"):
        fleet.on_task(Owner.redrive, task)
    assert fleet.states(task) == "expired"


@pytest.mark.parametrize(("outcome", "released"), [("SUCCEEDED", [0, 2]), ("REJECTED", [2]), ("RELEASED", [2])])
async def test_a_task_holds_its_blobs_for_as_long_as_it_needs_them(
    fleet: Fleet, outcome: str, released: list[int]
) -> None:
    """Temporary ones go once it cannot run again, and the others with the task."""
    fleet.attach()
    task = fleet.submit()
    fleet.finish(outcome)
    holders = [BlobHolder(task_id=task, is_temporary=True), BlobHolder(task_id=task), BlobHolder(task_id=GONE)]
    assert await released_holders(fleet.statuses, holders) == released
    fleet.worker.is_stalled = True
    assert await released_holders(fleet.statuses, holders) == []


def test_dead_letters_are_counted_listed_and_redriven(fleet: Fleet) -> None:
    """They survive a failover, and lists contain no payloads."""
    fleet.attach()
    first, second = (fleet.submit(user=user, attempts_max=1, arguments='{"secret":1}') for user in ("ann", "bob"))
    for _ in range(2):
        fleet.finish("FAILED", error="secret")
    fleet.failover()
    assert (listed(fleet, states=[FAILED]), fleet.metrics()["dead_letters"]) == ([second, first], 2)
    assert (listed(fleet, user="ann"), listed(fleet, queue="critical")) == ([first], [])
    fleet.on_task(Owner.redrive, first)
    fleet.finish(result='"secret"')
    assert [attempt.number for attempt in fleet.task(first).attempts] == [1, 2]
    assert (listed(fleet, states=[SUCCEEDED]), fleet.metrics()["dead_letters"]) == ([first], 1)


def test_a_period_finds_tasks_behind_any_number_of_newer_ones(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    """It goes by the time of submission, also for a task that finished after the period or is still waiting."""
    monkeypatch.setattr("coordinator.fleet.tasks.model.LIST_TASKS_MAX", 3)
    ids, start_ms = [], fleet.clock.wall_ms()
    fleet.attach()
    for number in range(12):
        ids.append(fleet.submit(delay_s=999 * (number == 2)))
        fleet.wait(0.5)
        if number != 2:
            fleet.finish()
        fleet.wait(0.5)
    assert listed(fleet, limit=3, since_unix_ms=start_ms + 1, until_unix_ms=start_ms + 3_000) == ids[3:0:-1]
    assert listed(fleet, limit=3, since_unix_ms=start_ms + 10_001) == ids[11:]


def test_the_rows_of_tasks_are_hidden_but_backed_up(fleet: Fleet) -> None:
    """The State API reaches none of them, and does not list a user who has only tasks."""
    fleet.submit(user="ann")
    rows = fleet.worker.rows
    assert not writes.scan(state_pb2.ScanRequest(user="ann"), rows).items
    with pytest.raises(InvalidRequest, match="reserved"):
        writes.check_read(state_pb2.ReadRequest(user="ann", keys=rows.keys("ann", 1)))
    assert bulk.list_users(state_pb2.ListUsersRequest(), rows, HASH_SPACE).users == []
    batches = ShardExport(rows, HASH_SPACE, lambda _: None).batches(0)
    assert [page.user for batch in batches for page in batch.users] == ["ann"]


def test_a_sweep_deletes_few_tasks_at_a_time(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each call holds the event loop."""
    fleet.attach()
    for _ in range(120):
        fleet.submit(user="ann")
        fleet.finish()
    retention = fleet.worker.owner.retention
    delete = Mock(wraps=retention.delete_unneeded)
    monkeypatch.setattr(retention, "delete_unneeded", delete)
    monkeypatch.setattr(WalkThrottle, "step", AsyncMock())  # It needs an event loop.
    fleet.sweep(2 * DAY_S)
    assert not listed(fleet)
    assert max(len(call.args[1]) for call in delete.call_args_list) <= 50
