"""The backend for deepagents, on real sandboxes."""

from __future__ import annotations

import asyncio
import contextvars
import re
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack
from typing import Any

import pytest
from langchain_tests.integration_tests import SandboxIntegrationTests

from coordinator.common.model.errors import InvalidRequest
from tests.support.apps import deep_agent
from tests.support.samples import block
from tests.support.servers.scripted_model import ScriptedModel, call, script
from tests.support.waiting import WAIT_S
from worker_agent import App, Context
from worker_agent.integrations.deepagents import workspace_backend
from worker_agent.testing import AppTester

pytestmark = [pytest.mark.full, pytest.mark.usefixtures("bubblewrap")]

OUTDATED = {
    *("test_glob", "test_glob_basic_pattern", "test_glob_hidden_files_explicitly", "test_glob_with_character_class"),
    *("test_glob_with_question_mark", "test_glob_with_directories", "test_write_existing_file_fails"),
}
"""langchain-tests 1.1.9 expects `glob` to return directories and relative paths, and `write` never to replace a file.
deepagents 0.7 requires the opposite, and relative paths would get past its `permissions`."""


@pytest.fixture(scope="class")
def in_a_block() -> Iterator[None]:
    """Keep a handler in `ctx.workspace()`, and give the tests its context, as its own threads would have."""
    app, opened, finished = App(), Future[contextvars.Context](), Future[None]()

    @app.task
    async def stay(ctx: Context) -> None:
        if not opened.done():  # The tester replays it.
            async with ctx.workspace():
                opened.set_result(contextvars.copy_context())
                await asyncio.wrap_future(finished)

    async def serve() -> None:
        async with AppTester(app) as tester:
            await tester.run(stay, user="ann")

    with ThreadPoolExecutor() as pool, ExitStack() as stack:
        stack.callback(pool.submit(asyncio.run, serve()).result)
        stack.callback(finished.set_result, None)
        for variable, value in opened.result(WAIT_S).items():
            stack.callback(variable.reset, variable.set(value))
        yield


@pytest.mark.filterwarnings("ignore:Class-scoped fixture")  # One of the suite's own.
class TestConformance(SandboxIntegrationTests):  # type: ignore[misc]
    @pytest.fixture(scope="class")
    @classmethod
    def sandbox(cls, in_a_block: None) -> Any:
        return workspace_backend().default

    @pytest.fixture(autouse=True)
    def expect_outdated_tests_to_fail(self, request: pytest.FixtureRequest) -> None:
        if request.node.name in OUTDATED:
            request.applymarker(pytest.mark.xfail(reason="contradicts deepagents", raises=AssertionError, strict=True))


@pytest.mark.usefixtures("in_a_block")
def test_a_bad_command_is_the_models_problem() -> None:
    backend = workspace_backend(env={"WORD": "two"})
    assert backend.execute("echo one >&2; echo $WORD").output == "one\ntwo\n"
    assert workspace_backend(timeout_s=0.1).execute("sleep 1000").output == "\n[killed after 0.1 s]"
    assert [backend.execute(each).exit_code for each in ("\0", " " * 150_000, " " * 300_000, "(")] == [127, 127, 127, 2]
    backend.execute("head -c 13M /dev/zero > /tmp/large", timeout=0)
    assert "has over" in str(backend.download_files(["/tmp/large"])[0].error)
    assert "Read-only" in str(backend.upload_files([("/usr/new", b"")])[0].error)


async def test_a_long_result_is_kept_in_the_workspace_for_the_next_turn(job: str) -> None:
    async with AppTester(deep_agent.app) as tester:
        message = script(job, [call("execute", command="seq 100000")], "done")
        [preview] = await tester.run(deep_agent.chat, {"message": message}, user=job)
        path = re.findall(r"/workspace/\.deepagents/large_tool_results/\w+", preview)[0]
        message = script(job, [call("read_file", file_path=path, offset=54320, limit=1)], "done")
        assert "54321" in (await tester.run(deep_agent.chat, {"message": message}, user=job))[-1]


async def test_the_guide(job: str, model: ScriptedModel) -> None:
    exec(block("frameworks/langgraph.md", "Deep Agents"), names := dict[str, Any]())
    async with AppTester(names["app"]) as tester:
        message = script(job, [call("execute", command="echo $USER in $PWD")], "done")
        assert await tester.run("chat", {"message": message}, user=job) == "done"
    assert "sandbox in /workspace" in str(model.requests[-1])


async def test_a_handler_must_open_the_workspace(job: str) -> None:
    async with AppTester(deep_agent.app) as tester:
        with pytest.raises(InvalidRequest, match=r"opens ctx\.workspace"):
            await tester.run(
                deep_agent.forgetful, {"message": script(job, [call("execute", command="ls")], "")}, user=job
            )
