"""Journals in a shard: collection, limits, output and log lines."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterable
from dataclasses import replace
from typing import Any
from unittest import mock

import pytest
from worker_agent.tasks.journal import collector, lines
from worker_agent.tasks.journal.collector import LEASES_KEPT, NO_RECORD, SAMPLE_TASKS, Collector, State, fair_share
from worker_agent.tasks.journal.layout import HEAD, OUTPUTS, Address, row_key
from worker_agent.tasks.journal.output import OutputReader
from worker_agent.tasks.journal.store import Journals
from worker_agent.tasks.journal.writer import Fenced, JournalWriter

from coordinator.api.v1 import state_pb2, task_pb2
from coordinator.api.v1.dispatch_pb2 import TaskAssignment
from coordinator.api.v1.state_pb2 import Mutation, WriteRequest
from coordinator.api.v1.task_pb2 import JournalEntry, Task, TaskOutput, TaskSubmission
from coordinator.common.config.settings import StateSettings
from coordinator.common.model import HASH_SPACE
from coordinator.common.model.clock import ManualClock
from coordinator.common.model.errors import (
    InvalidRequest,
    NotPrimary,
    PayloadTooLarge,
    QuotaExceeded,
    Refused,
    TaskNotFound,
    Unreachable,
)
from coordinator.features.tasks.settings import TaskSettings
from tests.support.fakes.state import FakeHost, FakeShard, LocalState, Rows
from worker_agent.state import bulk, writes
from worker_agent.tasks.owner.lifecycle import CANCELLED, EXPIRED, FAILED, RUNNING, SUCCEEDED, WAITING
from worker_agent.tasks.rpc import deliveries

SETTINGS = TaskSettings(history_bytes_max=100_000)
YOUNG_S = LEASES_KEPT * SETTINGS.lease_s


def puts(values: dict[str, str]) -> list[Mutation]:
    return [Mutation(key=key, put=value.encode()) for key, value in values.items()]


class Shard:
    """One shard with its collector. It also stands in for the dispatchers."""

    def __init__(self) -> None:
        self.clock, self.rows = ManualClock(), Rows()
        self.records: dict[str, State | None] = {}
        """The state of each task; None if its dispatcher is unavailable."""
        self.requeued: list[TaskSubmission] = []
        self.refusal: Exception | None = None
        self.writes_left = 1 << 30
        self.task_name = ""
        """Set while the writes are those of attempts."""
        shard = FakeShard(self.rows)
        self.state = LocalState(FakeHost(shard), StateSettings(user_keys_max=2, user_bytes_max=2000))
        self.journals = Journals(self._send, self.clock)
        self._collector = Collector(lambda: [shard], self.state.core, self.journals, self, SETTINGS)

    async def _send(self, request: Any) -> Any:
        if isinstance(request, WriteRequest):
            self.writes_left -= 1
            request.task_name = self.task_name
        if self.writes_left < 0:
            raise Unreachable("interrupted")
        return await self.state.send(request)

    async def states(self, task_ids: Iterable[str]) -> dict[str, State]:
        return {each: state for each in task_ids if (state := self.records.get(each, NO_RECORD)) is not None}

    async def requeue(self, submission: TaskSubmission) -> None:
        if self.refusal:
            raise self.refusal
        self.requeued.append(submission)

    async def start(self, task_id: str, user: str = "ann", size: int = 10, **fields: Any) -> JournalWriter:
        """Record one step of a running task."""
        writer = self.writer(task_id, user, **fields)
        await writer.append([JournalEntry(kind="step", value="x" * size)])
        self.records[task_id] = RUNNING
        return writer

    def writer(self, task_id: str, user: str = "ann", **fields: Any) -> JournalWriter:
        return JournalWriter(
            self.journals,
            TaskAssignment(task_id=task_id, user=user, **{"attempt": 1, **fields}),
            SETTINGS.history_bytes_max,
            has_lease=lambda: True,
            on_output=lambda: None,
            on_failure=lambda _: None,
        )

    async def finish(self, task_id: str, user: str = "ann", size: int = 10, **fields: Any) -> None:
        await (await self.start(task_id, user, size, **fields)).commit("1")
        self.records[task_id] = SUCCEEDED
        self.clock.advance(0.01)

    async def collect(self, after_s: float = 0) -> set[str]:
        """Make a pass, and return the tasks that still have a journal."""
        self.clock.advance(after_s)
        await self._collector.collect()
        return {key.removeprefix(HEAD) for rows in self.rows.users_of.values() for key in rows if key.startswith(HEAD)}

    @property
    def is_empty(self) -> bool:
        return not self.rows.users("", 1)


@pytest.fixture
async def shard() -> Shard:
    return Shard()


@pytest.mark.parametrize("winner", ["append", "fence", "earlier attempt"])
async def test_a_resumed_attempt_fences_with_its_first_write(shard: Shard, winner: str) -> None:
    """Resuming writes nothing. Whichever attempt writes first shuts the other out."""
    earlier, resumed = await shard.start("a"), shard.writer("a", attempt=2)
    writes_left = shard.writes_left
    await resumed.resume()
    assert (len(await resumed.read("steps", 0)), shard.writes_left) == (1, writes_left)
    first, second = (earlier, resumed) if winner == "earlier attempt" else (resumed, earlier)
    await (first.fence() if winner == "fence" else first.append([JournalEntry(kind="wake")]))
    await first.fence()
    assert shard.writes_left == writes_left - 1
    with pytest.raises(Fenced):
        await second.append([JournalEntry(kind="wake")])


@pytest.mark.parametrize("user", ["ann", ""])
async def test_a_journal_goes_once_it_is_old_and_has_no_record(shard: Shard, user: str) -> None:
    """Neither is enough alone, and nothing of it remains."""
    await shard.finish("a", user)
    await shard.finish("b", user)
    del shard.records["a"]
    assert await shard.collect(SETTINGS.result_ttl_s - 1) == {"a", "b"}
    assert await shard.collect(1) == {"b"}
    shard.records["b"] = None
    assert await shard.collect() == {"b"}
    del shard.records["b"]
    await shard.collect()
    assert shard.is_empty


async def test_the_budget_takes_the_oldest_journals_of_the_heaviest_user(shard: Shard) -> None:
    """It spares those that have only just ended, because a late write could take their place."""
    await shard.finish("light", "bob", 15_000)
    for number in range(6):
        await shard.finish(str(number), size=20_000)
    assert len(await shard.collect()) == 7
    assert await shard.collect(YOUNG_S) == {"light", "3", "4", "5"}
    assert not shard.state.core.over_journal_budget


async def test_a_budget_full_of_live_journals_refuses_new_ones(shard: Shard) -> None:
    """Other users, running tasks and seals go on, and the refusal ends with its cause."""
    writers = [await shard.start(name, size=60_000) for name in "ab"]
    assert await shard.collect() == {"a", "b"}
    with pytest.raises(QuotaExceeded, match="history_bytes_max"):
        await shard.start("c")
    await shard.start("d", "bob")
    await shard.journals.seal(Task(id="c", user="ann", closing_state=CANCELLED))
    await writers[0].commit("1")
    shard.records["a"] = SUCCEEDED
    assert "a" not in await shard.collect(YOUNG_S)
    await shard.start("e")


async def test_journals_that_grow_fast_are_stopped_between_passes(shard: Shard) -> None:
    """Only their user is stopped, whose tasks can still be sealed. That ends the refusal."""
    writers = {name: await shard.start(name) for name in "abcdefgh"}
    other = await shard.start("other", "bob")
    step = [JournalEntry(kind="step", value="x" * 10_000)]

    async def fill() -> None:
        for writer in [*writers.values()] * 9:
            await writer.append(step)
            for _ in range(20):  # The collector's turn.
                await asyncio.sleep(0)

    shard.task_name = "chat"
    collecting = asyncio.create_task(shard._collector.run())
    with pytest.raises(QuotaExceeded, match="history_bytes_max"):
        await fill()
    collecting.cancel()
    assert 4 < shard.rows.size("ann").bytes / SETTINGS.history_bytes_max < 4.5
    await other.append(step)
    await shard.finish("new", "bob")
    shard.task_name = ""
    for name in writers:
        await shard.journals.seal(Task(id=name, user="ann", closing_state=CANCELLED))
        shard.records[name] = CANCELLED
    await shard.collect(YOUNG_S)
    await shard.start("later")


async def test_one_journal_cannot_exceed_the_budget(shard: Shard) -> None:
    """Its task could never be collected in time."""
    with pytest.raises(PayloadTooLarge):
        await shard.start("a", size=SETTINGS.history_bytes_max)


@pytest.mark.parametrize("is_suspended", [False, True])
async def test_a_sleeping_loop_fails_before_it_fills_the_budget(shard: Shard, is_suspended: bool) -> None:
    """After a long sleep, each turn is a new attempt. One wait after a large journal is allowed."""
    wait = [JournalEntry(kind="step", value="x" * 1000)]
    await (await shard.start("once", "bob", SETTINGS.history_bytes_max // 2)).commit_point(wait, [])
    loop = await shard.start("loop")
    while loop.head.bytes <= SETTINGS.history_bytes_max // 4:
        await loop.commit_point(wait, [])
        if is_suspended:
            loop.close()
            await (loop := await shard.start("loop", attempt=loop.head.steps + 2)).flush()
    with pytest.raises(PayloadTooLarge, match="waits again"):
        await loop.commit_point(wait, [])


@pytest.mark.parametrize("state", [WAITING, RUNNING, FAILED, EXPIRED, None])
async def test_a_journal_stays_while_its_task_or_its_caller_can_run(shard: Shard, state: State | None) -> None:
    """This holds for dead letters too, whatever their age and the budget."""
    await shard.finish("child", size=60_000, caller_id="parent")
    await shard.start("own", size=60_000)
    await shard.journals.seal(Task(id="own", user="ann", closing_state=FAILED))
    shard.records = {"parent": state, "own": state}
    assert await shard.collect(2 * SETTINGS.result_ttl_s) == {"child", "own"}
    shard.records = {"parent": SUCCEEDED}
    await shard.collect()
    assert shard.is_empty


async def test_an_interrupted_deletion_is_completed(shard: Shard, monkeypatch: pytest.MonkeyPatch) -> None:
    """A new journal under the same task id keeps its rows."""
    monkeypatch.setattr(collector, "MUTATIONS_MAX", 1)
    await shard.finish("a")
    shard.records, shard.writes_left = {}, 1
    assert await shard.collect(SETTINGS.result_ttl_s) == set()
    assert not shard.is_empty
    shard.writes_left = 100
    await shard.start("a")
    assert await shard.collect() == {"a"}
    assert shard.rows.size("ann").keys == 3  # The new head, assignment and step.


async def test_a_journal_that_is_reopened_during_a_pass_stays(shard: Shard, monkeypatch: pytest.MonkeyPatch) -> None:
    """Here its key is submitted again just after the dispatcher has said that there is no record."""
    await shard.start("a")
    await shard.journals.seal(Task(id="a", user="ann", closing_state=CANCELLED))

    async def states(task_ids: Iterable[str]) -> dict[str, State]:
        await shard.start("a", is_keyed=True, run_unix_ms=1)
        return dict.fromkeys(task_ids, NO_RECORD)

    monkeypatch.setattr(shard, "states", states)
    assert await shard.collect(SETTINGS.result_ttl_s) == {"a"}
    assert shard.rows.size("ann").keys == 4


async def test_an_open_journal_without_a_record_is_submitted_again(shard: Shard) -> None:
    """It is sealed instead if the dispatcher refuses the task, or its record has ended."""
    await shard.start("a", name="work", arguments='{"n":1}', attempts_max=7)
    await shard.start("b")
    await shard.collect()
    assert not shard.requeued
    shard.records = {"b": CANCELLED}
    await shard.collect()
    assert [(each.id, each.name, each.user, each.arguments, each.attempts_max) for each in shard.requeued] == [
        ("a", "work", "ann", '{"n":1}', 7)
    ]
    shard.refusal = InvalidRequest("unknown task")
    await shard.collect()
    assert [(await shard.journals.head(Address("ann", name)))[0].state for name in "ab"] == [CANCELLED] * 2


@pytest.mark.parametrize(("amounts", "share"), [([1, 2, 3], 3), ([1, 20, 30], 4), ([20, 20], 5), ([50], 10)])
def test_fair_share(amounts: list[int], share: int) -> None:
    """What the small users leave goes to the large ones."""
    assert fair_share(amounts, 10) == share


async def test_journals_do_not_count_against_a_users_limits(shard: Shard) -> None:
    """The state changes in a commit still do."""
    await (await shard.start("a", size=5000)).commit("1", puts({"x": "1", "y": "2"}))
    size = writes.describe(state_pb2.DescribeUserRequest(user="ann"), shard.rows)
    assert (size.keys, size.bytes) == (2, 4)
    await (await shard.start("b", size=5000)).commit("1", puts({"x": "3"}))
    for changes in ({"z": "1"}, {"x": "1" * 2000}):
        with pytest.raises(Refused):
            await (await shard.start(min(changes))).commit("1", puts(changes))


async def test_a_user_who_has_only_journals_is_not_listed(shard: Shard) -> None:
    """Deleting the last key keeps them, because they stop finished tasks from running again."""
    await (await shard.start("a")).commit("1", puts({"x": "1"}))
    await shard.finish("b", "")
    assert bulk.list_users(state_pb2.ListUsersRequest(), shard.rows, HASH_SPACE).users == ["ann"]
    await shard.state.send(WriteRequest(user="ann", mutations=[state_pb2.Mutation(key="x", delete=True)]))
    assert bulk.list_users(state_pb2.ListUsersRequest(), shard.rows, HASH_SPACE).users == []
    assert await shard.collect() == {"a", "b"}


async def emit(writer: JournalWriter, *values: str | list[int]) -> None:
    """Write each value, or retraction of indexes, in a row of its own."""
    for value in values:
        await writer.append(
            [JournalEntry(kind="output" if isinstance(value, str) else "retraction", value=json.dumps(value))]
        )
        await writer.flush()


async def read(reader: OutputReader) -> list[object]:
    found: list[object] = []
    while page := await reader.read():
        found += [list(each.retracted) or json.loads(each.value) for each in page]
    return found


async def test_a_reader_gets_retractions_only_for_what_it_has_seen(shard: Shard) -> None:
    """It can start before the journal exists, and resume at any index."""
    task = Task(id="a", user="ann")
    early = OutputReader(shard.journals, task, TaskOutput())
    assert await read(early) == []
    await emit(writer := await shard.start("a"), "one", "two", "three")
    assert await read(early) == ["one", "two", "three"]
    await emit(writer, [2, 3], "four")
    assert await read(early) == [[2, 3], "four"]
    assert await read(OutputReader(shard.journals, task, TaskOutput())) == ["one", "four"]
    assert await read(OutputReader(shard.journals, task, TaskOutput(index=2))) == [[2], "four"]


async def test_a_reader_resumes_in_its_own_pipeline_stage(shard: Shard) -> None:
    """It skips earlier stages, and reads later ones from their start."""
    await emit(await shard.start("a"), "one", "two")
    task = Task(id="a", user="ann", pipeline=task_pb2.PipelinePosition(stage=1))
    found = [await read(OutputReader(shard.journals, task, TaskOutput(stage=stage, index=1))) for stage in range(3)]
    assert found == [["one", "two"], ["two"], []]


async def test_output_that_is_collected_under_a_reader_is_an_error(shard: Shard) -> None:
    """The rows that the collector has not reached yet do not hide the gap."""
    await emit(writer := await shard.start("a"), "one")
    reader = OutputReader(shard.journals, task := Task(id="a", user="ann", outputs=3), TaskOutput())
    assert await read(reader) == ["one"]
    await emit(writer, "two", "three")
    deletion = Mutation(key=row_key(writer.head.token, OUTPUTS, 2), delete=True)
    await shard.state.send(WriteRequest(user="ann", mutations=[deletion], include_hidden=True))
    assert await read(reader) == []
    with pytest.raises(TaskNotFound, match="was removed"):
        reader.check_complete(task)


@pytest.mark.parametrize("count", [3, 5000])
def test_a_long_log_keeps_its_start_and_its_end(count: int) -> None:
    """The mark says how many lines are missing, and a short log has none."""
    stored: list[str] = []
    limiter = lines.LineLimiter(lambda _, text: stored.append(text))
    written = [f"{number:01000}" for number in range(count)]
    for text in written:
        limiter.write(0, text)
    limiter.close()
    limiter.close()
    if count == 3:
        assert stored == written
        return
    cut = next(index for index, text in enumerate(stored) if text.startswith("[log truncated"))
    omitted = count - (len(stored) - 2)
    assert stored[:cut] == written[:cut]
    assert stored[cut + 1 :] == [f"[{omitted} lines omitted]", *written[cut + omitted :]]
    assert len("".join(stored)) < lines.HEAD_CHARS + lines.TAIL_CHARS


async def test_a_late_seal_does_not_end_a_replay(shard: Shard) -> None:
    """Only the current dispatcher may seal a later run, which it does if its record was rewound."""

    async def deposed() -> None:
        raise NotPrimary("deposed")

    await shard.start("t", run_unix_ms=2)
    stale = Task(id="t", user="ann", run_unix_ms=1, closing_state=FAILED)
    with pytest.raises(NotPrimary):
        await shard.journals.seal(stale, deposed)
    assert not (await shard.journals.seal(stale)).state
    assert (await shard.journals.seal(stale, lambda: asyncio.sleep(0))).state == FAILED


async def test_an_idle_shard_checks_only_a_sample_of_its_waiting_tasks(shard: Shard) -> None:
    """A loss that the sample shows leads to a whole pass."""
    for number in range(200):
        await shard.start(f"t{number}", f"user{number}", size=1)
    shard._collector._settings = replace(SETTINGS, history_bytes_max=1 << 30)
    await shard.collect()
    with mock.patch.object(shard, "states", wraps=shard.states) as states:
        await shard.collect()
    assert sum(len(call.args[0]) for call in states.call_args_list) == SAMPLE_TASKS
    shard.records.clear()
    await shard.collect()
    assert len(shard.requeued) == 200


async def test_the_waiting_tasks_of_many_users_are_checked_in_one_call(shard: Shard) -> None:
    for number in range(5):
        await shard.start(f"t{number}", f"user{number}", size=1)
    del shard.records["t3"]
    with mock.patch.object(shard, "states", wraps=shard.states) as states:
        await shard.collect()
    assert states.call_count == 1
    assert [(each.id, each.user) for each in shard.requeued] == [("t3", "user3")]


async def test_the_head_locates_the_last_commit_point(shard: Shard) -> None:
    """A seal can depend on it, and then leaves the journal open."""
    writer, task = await shard.start("a", attempt=2), Task(id="a", user="ann", closing_state=FAILED)
    await writer.commit_point([JournalEntry(kind="commit")], [])
    assert not (await shard.journals.seal(task, unless=lambda head: head.is_at_commit_point)).state
    await writer.append([JournalEntry(kind="wake")])
    sealed = await shard.journals.seal(task, unless=lambda head: head.is_at_commit_point)
    assert (sealed.state, sealed.committed_attempt) == (FAILED, 2)


async def test_webhook_events_outlast_journals_and_use_no_budget(shard: Shard) -> None:
    """Later events delete those that have expired."""
    short, long = (TaskSubmission(idempotency_key=str(each), remember_s=each) for each in (1e6, 1e9))
    for each in (short, long):
        await deliveries.record(shard.journals, each, "a")
    await shard.collect(2e6)
    assert await deliveries.find_task(shard.journals, short) == "a"
    for number in range(1_000):
        await deliveries.record(shard.journals, TaskSubmission(idempotency_key=str(number), remember_s=1), "b")
    await shard.collect()
    assert not shard.state.core.over_journal_budget
    assert [await deliveries.find_task(shard.journals, each) for each in (short, long)] == ["", "a"]
