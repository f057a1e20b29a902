"""The rows of a task's waterfall, and the windows in which a long journal is read."""

from __future__ import annotations

from dataclasses import replace

import pytest

from coordinator.api.records import AttemptInfo, TaskInfo
from coordinator.api.v1.task_pb2 import JournalEntry
from coordinator.common.model.usage import Usage
from coordinator.fleet.tasks.entry_details import EntryDetails, WakeCause
from coordinator.fleet.tasks.model_calls import ModelCall, ModelMessage
from coordinator.ui.pages.task import Window
from coordinator.ui.transcript import without_bookkeeping
from coordinator.ui.waterfall import Row, arrange, entry_row, time_axis


def row(kind: str, name: str, attempt: int = 1, start_ms: int = 1, end_ms: int = 0, **fields: str) -> Row:
    entry = JournalEntry(kind=kind, name=name, attempt=attempt, started_unix_ms=start_ms, finished_unix_ms=end_ms)
    entry.index = 1
    for field, text in fields.items():
        setattr(entry, field, text)
    found = entry_row(entry)
    assert found is not None
    return found


def suspended_task() -> tuple[TaskInfo, list[Row]]:
    attempts = [
        AttemptInfo(number=number, started_unix_ms=start_ms, finished_unix_ms=start_ms + 100, outcome="suspended")
        for number, start_ms in ((1, 100), (2, 900))
    ]
    signalled = EntryDetails(path="/w.1e", role="time", woken_by=WakeCause("yes", signal_id="id", sender="token/a"))
    return TaskInfo(state="waiting", submitted_unix_ms=50, attempts=attempts), [
        row("step", "ctx.submit fetch", 1, 110, 111, child_id="kid"),
        row("wait", "ctx.wait_for yes", 1, 150, details=EntryDetails(path="/w.1", role="time").to_json()),
        row("wake", "ctx.wait_for yes", 2, 150, 910, details=signalled.to_json(), value="true"),
        row("wait", "ctx.sleep", 2, 950, details=EntryDetails(path="/w.2", role="time").to_json()),
    ]


def test_waits_and_children_span_attempts() -> None:
    task, steps = suspended_task()
    child = TaskInfo(state="failed", finished_unix_ms=9_000)
    rows = arrange(task, steps, {"kid": child}, is_first=True, is_last=True)
    assert [(each.name, each.start_ms, each.end_ms, each.state or each.note) for each in rows] == [
        ("Queued", 50, 100, ""),
        ("Attempt 1", 100, 200, "suspended"),
        ("fetch", 110, 9_000, "failed"),
        ("ctx.wait_for yes", 150, 910, "signalled by token/a"),
        ("Suspended", 200, 900, ""),
        ("Attempt 2", 900, 1_000, "suspended"),
        ("ctx.sleep", 950, 0, "still waiting"),
        ("Suspended", 1_000, 0, ""),
    ]
    assert time_axis(rows, 2_000, is_whole=True) == (50, 2_000)


def test_an_earlier_window_does_not_claim_that_a_wait_still_lasts() -> None:
    task, steps = suspended_task()
    rows = arrange(task, steps[:2], {}, is_first=True, is_last=False)
    assert [each.name for each in rows] == ["Queued", "Attempt 1", "fetch", "Suspended"]


def test_steps_outlive_the_record_of_their_attempt() -> None:
    task, steps = suspended_task()
    task = replace(task, attempts=task.attempts[1:])
    rows = arrange(task, steps, {}, is_first=True, is_last=True)
    assert [each.name for each in rows[:3]] == ["Attempt 1", "fetch", "ctx.wait_for yes"]


def test_bookkeeping_is_known_by_its_role_and_not_by_its_name() -> None:
    assert not without_bookkeeping(
        [row("step", "charge", details=EntryDetails(path="/a.1", role="bookkeeping").to_json())]
    )
    assert without_bookkeeping(
        [row("step", "langgraph checkpoint", details=EntryDetails(path="/a.1", role="effect").to_json())]
    )
    assert without_bookkeeping(
        [row("step", "node plan", details=EntryDetails(path="/notes/a/1", role="work").to_json())]
    )
    failure = '{"type": "KeyError", "message": ""}'
    assert without_bookkeeping(
        [row("failure", "save", details=EntryDetails(path="/a.1", role="bookkeeping").to_json(), value=failure)]
    )


def test_a_model_call_has_its_prompt_reply_tokens_and_cost() -> None:
    prompt = [ModelMessage("system", "x" * 1_000_000), ModelMessage("user", "hi")]
    call = ModelCall(1, "chat", "m", prompt=prompt, reply="hello", usage=Usage(12, 0, 3, cost_usd=None))
    shown = row("call", "chat m", value=call.to_json())
    assert shown.note == "call 1 · 12 input and 3 output tokens, price unknown"
    assert shown.texts[1:] == [("user", "hi"), ("reply", "hello")]
    assert shown.is_cut
    assert len(repr(shown)) < 2_000


@pytest.mark.parametrize("kind", ["call", "failure", "wake"])
@pytest.mark.parametrize(
    "value", ["{", "[]", "[" * 100_000, '{"number":"","operation":1,"model":1,"prompt":[]}'], ids=len
)
def test_a_malformed_entry_is_shown_as_it_is(kind: str, value: str) -> None:
    assert row(kind, "x", value=value).texts[0][1].startswith(value[:100])


@pytest.mark.parametrize("length", [0, 1, 200, 201, 2_000, 2_050])
def test_earlier_and_later_windows_cover_a_log(length: int) -> None:
    windows = [Window.ending_at(0, length)]
    while windows[0].start:
        windows.insert(0, Window.ending_at(windows[0].start, length))
    assert [index for each in windows for index in range(each.start, each.end)] == list(range(length))
    assert max(each.end - each.start for each in windows) <= 200
    assert [Window.ending_at(each.later_end, length) for each in windows[:-1]] == windows[1:]
