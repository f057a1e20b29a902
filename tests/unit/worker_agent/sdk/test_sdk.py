"""The SDK without a cluster."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable, Iterator
from datetime import date
from pathlib import Path
from typing import Annotated, Any

import pytest
from pydantic import BaseModel, Field

from coordinator.common.model.errors import ConfigError, InvalidArguments, InvalidRequest, PayloadTooLarge
from worker_agent import App, BlockingContext, Context, PermanentError, Throttled
from worker_agent.handler.loader import load_app
from worker_agent.testing import AppTester


@pytest.fixture
def module(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    monkeypatch.syspath_prepend(tmp_path)
    yield tmp_path / "my_agent.py"
    sys.modules.pop("my_agent", None)


class Trip(BaseModel):
    day: date


async def test_arguments_follow_the_type_hints() -> None:
    """Models, bytes, constraints, defaults and names that pydantic reserves all work."""
    app = App()

    @app.task
    def book(trip: Trip, json: bytes, seats: Annotated[int, Field(gt=0)] = 1) -> Any:
        return trip, trip.day.year, list(json), seats

    tester, good = AppTester(app), {"trip": {"day": "2030-01-02"}, "json": b"\xff"}
    assert await tester.run("book", good) == [good["trip"], 2030, [255], 1]
    for name, value in {"seats": 0, "trip": {}, "extra": 1}.items():
        with pytest.raises(InvalidArguments, match=f"book: {name}"):
            await tester.run("book", {**good, name: value})


async def test_a_retry_reuses_steps_and_children_but_not_state_changes() -> None:
    """Steps with one name stay distinct, as do equal children inside and outside a skipped step."""
    app, numbers = App(), iter(range(100))
    app.task(lambda: next(numbers), name="child")

    @app.task
    def parent(ctx: BlockingContext) -> list[int]:
        ctx.state.put("runs", ctx.state.get("runs", 0) + 1)
        ctx.state.delete("old")
        values = [ctx.step("next", next, numbers) for _ in range(2)]
        values += [ctx.step("nested", ctx.call, "child"), ctx.call("child"), ctx.state.get("old", -1)]
        if ctx.attempt == 1:
            raise ConnectionError
        return values

    tester = AppTester(app)
    tester.state["ann"]["old"] = 1
    with pytest.raises(ConnectionError):
        await tester.run("parent", user="ann", task_id="t")
    assert await tester.run("parent", user="ann", task_id="t") == [0, 1, 2, 3, -1]
    assert tester.state["ann"] == {"runs": 1}


@pytest.mark.parametrize(
    ("handler", "error", "message"),
    [
        (lambda ctx: ctx.step("s", ctx.state.put, "k", 1), InvalidRequest, "inside ctx.transaction"),
        (lambda ctx: ctx.step("s", lambda: "x" * (44 << 20)), PayloadTooLarge, "step 's'"),
        (lambda ctx: ctx.step("\ud800", int), InvalidRequest, "step name"),
        (lambda ctx: ctx.step("a\0", int), InvalidRequest, "step name"),
        (lambda ctx: ctx.step("s", 1), InvalidRequest, "pass a function"),
        (lambda ctx: ctx.submit("task", user="\ud800"), InvalidRequest, "not valid Unicode"),
        (lambda ctx: ctx.state.put("k", [{1: 2}]), InvalidRequest, "use string keys"),
        (lambda ctx: [ctx.state.put(str(n), n) for n in range(901)], PayloadTooLarge, "key '900'"),
        (lambda ctx: [ctx.state.put(str(n), "x" * 200_000) for n in range(40)], PayloadTooLarge, "key '31'"),
        (lambda ctx: ctx.emit("x" * 600_000), PayloadTooLarge, "emitted value"),
        (lambda ctx: ctx.state.put("k", float("nan")), InvalidRequest, "cannot encode"),
        (lambda: "\ud800", InvalidRequest, "cannot encode"),
        (lambda: sys.exit(3), RuntimeError, "sys.exit"),
        (lambda: next(iter(())), RuntimeError, "StopIteration"),
    ],
)
async def test_misuse_fails_only_the_task(handler: Callable[..., Any], error: type[Exception], message: str) -> None:
    """Each mistake raises an error that names it."""
    app = App()
    app.task(handler, name="task")
    with pytest.raises(error, match=message):
        await AppTester(app).run("task", user="ann")


async def test_batches_close_by_size_and_by_wait() -> None:
    """An invalid, failed or cancelled task does not affect the rest of its batch."""
    app, batches = App(), []

    @app.batch(size=3, wait_s=0.01)
    async def label(ctx: list[Context], n: list[int]) -> list[str | Exception]:
        batches.append(n)
        if 3 in n:
            runs[3].cancel()
        return [each.user if value else PermanentError() for each, value in zip(ctx, n, strict=True)]

    tester = AppTester(app)
    runs = [asyncio.create_task(tester.run("label", {"n": n}, user=f"u{n}")) for n in (0, "x", 2, 3, 4)]
    results = [r if isinstance(r, str) else type(r) for r in await asyncio.gather(*runs, return_exceptions=True)]
    assert results == [PermanentError, InvalidArguments, "u2", asyncio.CancelledError, "u4"]
    assert batches == [[0, 2, 3], [4]]


async def test_an_exception_in_a_batch_reaches_only_the_task_that_causes_it() -> None:
    """Its message may quote that task's arguments."""
    app = App()

    @app.batch(size=4)
    def parse(text: list[str]) -> list[int]:
        return [int(each) for each in text]

    tester = AppTester(app)
    runs = (tester.run("parse", {"text": text}, user=text) for text in ("1", "secret", "3", "4"))
    first, error, *others = await asyncio.gather(*runs, return_exceptions=True)
    assert (first, type(error), others) == (1, ValueError, [3, 4])


async def test_a_failed_batch_changes_no_state_twice() -> None:
    """Its tasks run again alone, in new attempts."""
    app = App()

    @app.batch(size=2)
    async def count(ctx: list[Context], text: list[str]) -> list[int]:
        for each in ctx:
            await each.state.put("n", await each.state.get("n", 0) + 1)
        return [int(each) for each in text]

    tester = AppTester(app)
    for expected in ([Throttled, Throttled], [int, ValueError]):
        runs = (tester.run("count", {"text": text}, user=text, task_id=text) for text in "1x")
        assert list(map(type, await asyncio.gather(*runs, return_exceptions=True))) == expected
    assert (tester.state["1"], tester.state["x"]) == ({"n": 1}, {})


async def test_hooks_run_in_order_and_checks_are_reported_by_name() -> None:
    """A check that hangs does not hide the others."""
    app = App()
    calls: list[int] = []
    app.on_startup(lambda: calls.append(1))
    app.on_shutdown(lambda: calls.append(3))
    app.on_shutdown(lambda: calls.append(2))
    app.health_check(asyncio.Event().wait)

    @app.health_check
    async def good() -> None: ...

    @app.health_check
    async def bad() -> bool:
        return False

    async with AppTester(app) as tester:
        errors = await tester.check_dependencies(0.05)
    assert {name: bool(error) for name, error in errors.items()} == {"wait": True, "good": False, "bad": True}
    assert calls == [1, 2, 3]


@pytest.mark.parametrize(
    ("source", "message"),
    [
        ("def f(:", "my_agent.py:3: SyntaxError"),
        ("import no_such_package", "my_agent.py:3: ModuleNotFoundError"),
        ("import json; json.loads('')", "my_agent.py:3: JSONDecodeError"),
        ("raise SystemExit(2)", "my_agent.py:3: SystemExit"),
        ("@app.task(priority='P9')\ndef f(): ...", "my_agent.py:3: .*use P0 to P6"),
        ("@app.task(retries=1)\ndef f(): ...", "my_agent.py:3: .*unknown task option 'retries'"),
        ("@app.task(timeout_s=-1)\ndef f(): ...", "my_agent.py:3: .*timeout_s must be"),
        ("@app.task\ndef f(*args): ...", "my_agent.py:3: .*named parameters"),
        ("@app.task\ndef f(x: App): ...", "my_agent.py:3: .*no JSON form"),
        ("@app.task\ndef f(): yield", "my_agent.py:3: .*ctx.emit"),
        ("@app.task\n@app.task\ndef f(): ...", "my_agent.py:3: .*already exists"),
        ("@app.batch(size=2)\ndef f(x: int): ...", "my_agent.py:3: .*as a list"),
        ("app.pipeline('p', 'f')", "my_agent.py:3: .*not a task"),
        ("app.pool('typo', slots=1)", "no task uses pool 'typo'"),
        ("app = 1", "worker_agent.App"),
        ("del app", "no attribute 'app'"),
        ("", "has no tasks"),
    ],
)
def test_a_broken_app_is_reported_with_its_location(module: Path, source: str, message: str) -> None:
    """The location is in the author's file, even if a library raised the error."""
    module.write_text(f"from worker_agent import App\napp = App()\n{source}\n")
    with pytest.raises(ConfigError, match=message):
        load_app("my_agent:app")


@pytest.mark.parametrize(
    ("imported", "missing", "extra"),
    [
        ("langgraph", "langgraph", "langgraph"),
        ("agents", "agents", "openai-agents"),
        ("pydantic_ai", "pydantic_ai", "pydantic-ai"),
        ("twilio", "twilio", "webhooks"),
        ("worker_agent.integrations.deepagents", "deepagents.backends", "deepagents"),
        ("worker_agent.integrations.mcp", "mcp", "mcp"),
        ("worker_agent.integrations.langgraph", "langgraph.graph", "langgraph"),
        ("worker_agent.integrations.openai_agents", "agents", "openai-agents"),
        ("worker_agent.integrations.pydantic_ai", "pydantic_ai", "pydantic-ai"),
    ],
)
def test_a_missing_extra_is_one_line(
    module: Path, monkeypatch: pytest.MonkeyPatch, imported: str, missing: str, extra: str
) -> None:
    """The line has the install command, whether the app imports the framework or its adapter first."""
    monkeypatch.delitem(sys.modules, imported, raising=False)
    monkeypatch.setitem(sys.modules, missing, None)
    module.write_text(f"import {imported}\n")
    with pytest.raises(ConfigError, match=rf"^.*my_agent.py:1: .*install 'fleet-coordinator\[{extra}\]'`$"):
        load_app("my_agent:app")


async def test_the_most_keys_and_schedules_fit_one_commit() -> None:
    """A task changes as many of both as it may."""
    crowded = App()

    @crowded.task
    async def fill(ctx: Context) -> None:
        for number in range(100):
            await ctx.unschedule(f"old {number}")
            await ctx.schedule(f"new {number}", "fill", every_s=86_400)
        for number in range(900):
            await ctx.state.put(str(number), number)

    async with AppTester(crowded) as tester:
        await tester.run(fill, user="ann")
        assert len(tester.state["ann"]) == 900
        assert len(tester.schedules("ann")) == 100
