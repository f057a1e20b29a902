"""Steps, logs and output as the client, the CLI, the gateway and the dashboard present them."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import closing
from copy import copy
from unittest.mock import AsyncMock, Mock

import pytest
from aiohttp.test_utils import make_mocked_request
from click.testing import CliRunner

from coordinator.api.v1 import task_pb2
from coordinator.api.v1.catalog_pb2 import Catalog
from coordinator.api.v1.task_pb2 import JournalEntry, TaskInfo, TaskOutput
from coordinator.client import LogLine, NotPrimary, Retraction, Step
from coordinator.common.console.session import Session
from coordinator.common.model.scope import Scope
from coordinator.common.rpc.loop_thread import LoopThread
from coordinator.fleet.tasks import router as router_module
from coordinator.fleet.tasks.cli.tasks import tasks
from coordinator.fleet.tasks.client import AsyncTaskHandle, TaskHandle
from coordinator.fleet.tasks.history import OutputDecoder
from coordinator.fleet.tasks.router import TaskRouter
from coordinator.ui.rendering import output_event
from worker_agent.tasks.gateway.openapi import openapi_document
from worker_agent.tasks.gateway.responses import encode_output
from worker_agent.tasks.gateway.routes import TaskRoutes

Cli = Callable[[str], str]


class FakeRouter(TaskRouter):
    """Serves records and journals in pages of two. Each read that finds nothing runs the next of `changes`."""

    def __init__(self) -> None:
        super().__init__(Mock(), AsyncMock())
        attempts = [task_pb2.AttemptInfo(number=number, started_unix_ms=1) for number in (1, 2)]
        self.records = {
            "a": TaskInfo(id="a", state=task_pb2.TASK_STATE_RUNNING, attempts=attempts, submitted_unix_ms=1)
        }
        self.logs: dict[tuple[str, str], list[JournalEntry]] = {}
        self.changes: list[Callable[[], None]] = []
        self.reads = 0

    def add(self, task_id: str, kind: str, value: str, attempt: int = 1) -> None:
        log = self.logs.setdefault((task_id, "lines" if kind == "line" else "steps"), [])
        entry = JournalEntry(kind=kind, index=len(log) + 1, attempt=attempt, name="ask", value=value)
        entry.started_unix_ms, entry.finished_unix_ms = 1_000, 3_500
        log.append(entry)

    def forward(self) -> None:
        self.records["a"].MergeFrom(TaskInfo(state=task_pb2.TASK_STATE_FORWARDED, next_task_id="b"))
        position = task_pb2.StageInfo(stage=1)
        self.records["b"] = TaskInfo(id="b", state=task_pb2.TASK_STATE_RUNNING, parent_id="a", pipeline=position)

    async def _get_stage(self, task_id: str) -> TaskInfo:
        return copy(self.records[task_id])

    async def get(self, task_id: str) -> TaskInfo:
        return self.records[task_id]

    cancel = get

    async def read_journal(self, task_id: str, log: str, after: int = 0) -> task_pb2.ReadJournalResponse:
        self.reads += 1
        if not (page := self.logs.get((task_id, log), [])[after : after + 2]) and self.changes:
            self.changes.pop(0)()
        return task_pb2.ReadJournalResponse(entries=page)


@pytest.fixture
def router(monkeypatch: pytest.MonkeyPatch) -> FakeRouter:
    monkeypatch.setattr(router_module, "JOURNAL_POLL_S", 0)
    monkeypatch.setattr(router_module, "RECONNECT_S", 0)
    return FakeRouter()


@pytest.fixture
def cli(router: FakeRouter, monkeypatch: pytest.MonkeyPatch) -> Iterator[Cli]:
    with closing(LoopThread("test", AsyncMock())) as loop:
        handle = TaskHandle(AsyncTaskHandle(router, "a"), loop)
        monkeypatch.setattr(Session, "client", lambda *_: Mock(handle=lambda _: handle))
        yield lambda command: CliRunner().invoke(tasks, command, catch_exceptions=False).output


def fail_over() -> None:
    raise NotPrimary("moved")


async def test_steps_cover_all_pages_and_stages_without_reads(router: FakeRouter) -> None:
    for kind, value in [("read", "1"), ("read", "2"), ("failure", '{"type": "OSError", "message": "no"}')]:
        router.add("a", kind, value)
    router.forward()
    router.add("b", "step", "[7]")
    assert [step async for step in AsyncTaskHandle(router, "a").steps()] == [
        Step(0, 1, "ask", None, "OSError: no", 1_000, 3_500),
        Step(1, 1, "ask", [7], "", 1_000, 3_500),
    ]


async def test_following_a_log_misses_nothing(router: FakeRouter) -> None:
    """Each stage writes a line and ends just after an empty read, and the owner changes."""

    def end_first() -> None:
        router.add("a", "line", "one\n")
        router.forward()

    def end_second() -> None:
        router.add("b", "line", "two")
        router.records["b"].state = task_pb2.TASK_STATE_FAILED

    router.changes = [end_first, fail_over, lambda: None, end_second]
    lines = [line async for line in AsyncTaskHandle(router, "a").logs(follow=True)]
    assert lines == [LogLine(0, 1, 1_000, "one"), LogLine(1, 1, 1_000, "two")]


def test_only_yielded_values_are_retracted() -> None:
    decoder = OutputDecoder()
    outputs = [
        *(TaskOutput(index=index, value=value) for index, value in [(1, "null"), (3, '"x"'), (4, '"x"')]),
        TaskOutput(index=5, retracted=[4, 2, 1]),
        TaskOutput(index=6, retracted=[1]),
        TaskOutput(stage=1, index=4, retracted=[3]),
    ]
    items = [item for output in outputs for item in decoder.decode(output)]
    assert items == [None, "x", "x", Retraction([None, "x"], [0, 2])]


def test_retractions_name_what_to_discard() -> None:
    output = TaskOutput(stage=1, index=5, retracted=[3, 4], retracted_attempts=[1, 2], attempt=1)
    assert encode_output(output) == b'event: retract\nid: 1.5\ndata: {"ids": ["1.3", "1.4.2"]}\n\n'
    assert output_event(output) == 'data: {"stage": 1, "index": 5, "retracted": [3, 4]}\n\n'


def test_logs_mark_attempts_and_escape_text(router: FakeRouter, cli: Cli) -> None:
    router.add("a", "line", "\x1b[2J\n--- attempt 9 ---")
    router.add("a", "line", "again", attempt=2)
    lines = cli("logs a").splitlines()
    assert [line for line in lines if line.startswith("-")] == ["--- attempt 1 ---", "--- attempt 2 ---"]
    assert lines[1].endswith(r"  \x1b[2J")
    assert [json.loads(line)["attempt"] for line in cli("logs a -o json").splitlines()] == [1, 2]


def test_show_is_bounded_and_says_where_the_rest_is(router: FakeRouter, cli: Cli) -> None:
    for number in range(200):
        router.add("a", "step", json.dumps("x" * 10_000))
        router.add("a", "line", f"line {number}")
    router.records["a"].attempts[0].error = "OSError: no"
    text = cli("show a")
    assert len(text) < 20_000
    assert router.reads < 160
    for expected in ("2.5s", "tasks steps a", "150 earlier lines", "line 199\n  OSError: no"):
        assert expected in text
    assert json.loads(cli("show a -o json"))["has_more_steps"]
    assert [len(json.loads(line)["result"]) for line in cli("steps a -o json").splitlines()] == [10_000] * 200


def test_show_works_without_the_journal(router: FakeRouter, cli: Cli) -> None:
    router.changes = [fail_over]
    text = cli("show a")
    assert "cannot read the steps and logs" in text
    assert "running" in text


def test_cancel_says_that_a_running_task_has_not_stopped_yet(cli: Cli) -> None:
    assert "asked to stop" in cli("cancel a")


async def test_the_gateway_pages_across_stages(router: FakeRouter, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(f"{TaskRoutes.__module__}.admit_caller", Mock())
    router.forward()
    for task_id in "aaab":
        router.add(task_id, "line", task_id)
    verifier = AsyncMock()
    verifier.authorize.return_value.scope.priority_max = ""
    routes, after, pages = TaskRoutes(router, verifier), "0.0", []
    for _ in range(4):
        response = await routes._logs(make_mocked_request("GET", f"/?after={after}", match_info={"id": "a"}))
        page = json.loads(response.text or "")
        pages.append((len(page["lines"]), after := page["next"]))
    assert pages == [(2, "0.2"), (1, "0.3"), (1, "1.1"), (0, "1.1")]
    assert {"StepPage", "LogLine"} <= openapi_document(Catalog(), Scope())["components"]["schemas"].keys()


def test_following_a_result_reports_retractions(router: FakeRouter, cli: Cli, monkeypatch: pytest.MonkeyPatch) -> None:
    task = TaskInfo(state=task_pb2.TASK_STATE_SUCCEEDED, result='"whole"')

    async def stream(task_id: str) -> AsyncIterator[task_pb2.StreamTaskResponse]:
        output = [TaskOutput(index=1, value='"half"'), TaskOutput(index=2, retracted=[1])]
        yield task_pb2.StreamTaskResponse(output=output, task=task)

    monkeypatch.setattr(router, "stream", stream)
    monkeypatch.setattr(router, "wait", AsyncMock(return_value=task))
    first, note, last = cli("result a --follow").splitlines()
    assert (first, last) == ("half", "whole")
    assert note.startswith("retracted")
    assert note.endswith('"half"')


def test_show_explains_why_a_task_is_paused(router: FakeRouter, cli: Cli) -> None:
    difference = task_pb2.ReplayDifference(id="0123abcd", summary="pay differs", location="app.py:7", advice="revert")
    router.records["a"].MergeFrom(TaskInfo(state=task_pb2.TASK_STATE_WAITING, is_paused=True, difference=difference))
    text = " ".join(cli("show a").split())
    assert "state waiting, paused reason pay differs line app.py:7 difference 0123abcd what to do revert" in text


def test_a_printed_handle_names_its_task(router: FakeRouter) -> None:
    assert repr(TaskHandle(AsyncTaskHandle(router, "a"), Mock())) == "<task a>"
