"""A step, node or tool that starts again never builds on its own partial changes in silence."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
from langchain_core.messages import AIMessage
from langchain_core.tools import tool
from langgraph.graph import MessagesState
from langgraph.prebuilt import ToolNode

from tests.integration.worker_agent.sdk.integrations.test_langgraph import Trap, build, crash, serve
from tests.support.drivers.turn import journal
from worker_agent import App, Context, Outage, PermanentError, Step, current_context
from worker_agent.integrations.langgraph import durable
from worker_agent.testing import AppTester

SHAPES = ["steps", "nodes", "tools"]


async def add_line(way: str, name: str, line: str) -> None:
    ctx = current_context()
    if way == "path":
        async with ctx.workspace_path() as path:
            with (path / name).open("a") as file:
                file.write(f"{line}\n")
    elif way:
        async with ctx.workspace() as workspace:
            if way == "program":
                await workspace.run(["sh", "-c", f"echo {line} >> {name}"])
            elif way == "replacing program":
                await workspace.run(["sh", "-c", f"echo {line} > {name}"])
            else:
                await workspace.write(f"/workspace/unused/../{name}", f"{line}\n", append=True)


async def read_files(ctx: Context) -> dict[str, list[str]]:
    async with ctx.workspace_path() as path:
        return {each.name: each.read_text().split() for each in path.iterdir() if each.is_file()}


async def interrupt_one(
    shape: str,
    slow_way: str,
    quick_way: str,
    *,
    ending: str = "crash",
    quick_file: str = "quick",
    writes_late: bool = False,
    is_repeatable: bool = False,
) -> Any:
    """Let `slow` write and be interrupted after `quick` has finished. Run the task again, and return the files."""
    has_written = asyncio.Event()
    quick_runs = []

    async def slow() -> None:
        """Write, and stall in the first attempt."""
        is_first = not has_written.is_set()
        if not (is_first and writes_late):
            await add_line(slow_way, "slow", "slow")
        has_written.set()
        if is_first and ending == "outage":
            raise Outage("the service is down")
        if is_first:
            await asyncio.Event().wait()

    async def quick() -> None:
        """Write while the other is unfinished."""
        await has_written.wait()
        quick_runs.append(1)
        await add_line(quick_way, quick_file, "quick")

    async def steps(ctx: Context) -> None:
        slow_step = Step("slow", inputs=[], retries=1 if is_repeatable else 0)
        await asyncio.gather(ctx.step(slow_step, slow), ctx.step(Step("quick", inputs=[]), quick))

    async def slow_node(_: Any) -> None:
        await slow()

    async def quick_node(_: Any) -> None:
        await quick()

    if shape == "nodes":
        graph = durable(build(slow_node, quick_node, parallel=True))
        request: Any = {"log": []}
    else:
        slow_tool = tool(slow)
        slow_tool.metadata = {"at_most_once": False} if is_repeatable else None
        graph = durable(build(ToolNode([slow_tool, tool(quick)]), state=MessagesState))
        calls = [{"name": name, "args": {}, "id": name} for name in ("slow", "quick")]
        request = {"messages": [AIMessage("", tool_calls=calls, id="1")]}
    app = App()
    app.task(read_files)

    @app.task
    async def turn(ctx: Context) -> None:
        async with ctx.workspace_path() if slow_way == "path" else ctx.workspace():
            await (steps(ctx) if shape == "steps" else graph.ainvoke(request))

    async with AppTester(app) as tester:

        async def quick_has_finished() -> None:
            while not any(each.name in ("quick", "tool quick", "node node1") for each in journal(tester, "t")):  # noqa: ASYNC110
                await asyncio.sleep(0.01)

        if ending == "crash":
            running = asyncio.ensure_future(tester.run(turn, user="ann", task_id="t"))
            await has_written.wait()
            await crash(running, quick_has_finished())
        else:
            with pytest.raises(Outage):
                await tester.run(turn, user="ann", task_id="t")
        await tester.run(turn, user="ann", task_id="t")
        assert quick_runs == [1]
        return await tester.run(read_files, user="ann")


@pytest.mark.parametrize("ending", ["crash", "outage"])
@pytest.mark.parametrize("shape", SHAPES)
async def test_a_step_that_names_its_files_records_no_others(shape: str, ending: str) -> None:
    assert await interrupt_one(shape, "write", "write", ending=ending) == {"slow": ["slow"], "quick": ["quick"]}


@pytest.mark.parametrize("shape", SHAPES)
async def test_a_step_that_changes_nothing_records_nothing(shape: str) -> None:
    assert await interrupt_one(shape, "write", "") == {"slow": ["slow"]}


@pytest.mark.parametrize("ending", ["crash", "outage"])
@pytest.mark.parametrize("way", ["write", "path"])
@pytest.mark.parametrize("shape", SHAPES)
async def test_a_change_that_may_count_twice_fails_the_task(shape: str, way: str, ending: str) -> None:
    with pytest.raises(PermanentError, match="may have changed 'slow' in the workspace twice"):
        await interrupt_one(shape, way, way, ending=ending, quick_file="slow")


@pytest.mark.parametrize("shape", SHAPES)
async def test_a_step_that_had_not_written_yet_may_change_the_others_file(shape: str) -> None:
    files = await interrupt_one(shape, "write", "write", quick_file="slow", writes_late=True)
    assert files == {"slow": ["quick", "slow"]}


@pytest.mark.parametrize("shape", SHAPES)
async def test_with_a_real_path_a_step_may_change_what_no_other_has_recorded(shape: str) -> None:
    assert await interrupt_one(shape, "path", "path", writes_late=True) == {"slow": ["slow"], "quick": ["quick"]}


@pytest.mark.parametrize("shape", ["steps", "tools"])
async def test_a_step_that_is_declared_safe_to_repeat_goes_on(shape: str) -> None:
    files = await interrupt_one(shape, "path", "path", is_repeatable=True)
    assert files == {"slow": ["slow", "slow"], "quick": ["quick"]}


@pytest.mark.full
@pytest.mark.usefixtures("bubblewrap")
@pytest.mark.parametrize("shape", ["steps", "tools"])
async def test_programs(shape: str) -> None:
    both = {"slow": ["slow"], "quick": ["quick"]}
    assert await interrupt_one(shape, "program", "write") == both
    assert await interrupt_one(shape, "replacing program", "program") == both
    with pytest.raises(PermanentError, match="twice"):
        await interrupt_one(shape, "program", "program")


async def test_a_finished_node_keeps_the_files_of_its_steps() -> None:
    """A replay skips the node, and so does not come to the step's own entry."""
    trap = Trap()

    async def write(_: Any) -> None:
        await current_context().step("write", add_line, "write", "log", "one")

    async def stall(_: Any) -> None:
        await trap.visit()

    graph = durable(build(write, stall))

    async def edit(ctx: Context) -> None:
        async with ctx.workspace():
            await graph.ainvoke({"log": []})

    async with serve(graph, edit=edit, read_files=read_files) as tester:
        await crash(tester.run("edit", user="ann", task_id="1"), trap.sprung.wait())
        await tester.run("edit", user="ann", task_id="1")
        assert await tester.run("read_files", user="ann") == {"log": ["one"]}
