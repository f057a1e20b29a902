"""What steps record of the work of real programs, in a workspace that is large enough to be watched."""

from dataclasses import replace

import pytest

from coordinator.common.config.sdk import SandboxSettings
from coordinator.common.config.settings import ClusterConfig
from worker_agent import App, Context, Step
from worker_agent.runtime.workspace.inventory import WATCHED_FILES_MIN
from worker_agent.testing import AppTester

SERVER = """import mmap, sys
log, file = open("log", "ab", 0), open("mapped", "r+b")
memory = mmap.mmap(file.fileno(), 0)
for number, line in enumerate(sys.stdin.buffer):
    log.write(line)
    memory[number] = line[0]
    print(flush=True)
"""


@pytest.mark.parametrize("is_sandboxed", [pytest.param(True, marks=pytest.mark.full), False])
async def test_a_retry_finds_what_commands_and_background_programs_have_written(request, is_sandboxed):
    """A command renames a directory, and a program that keeps running writes to an open file and to a mapping."""
    if is_sandboxed:
        request.getfixturevalue("bubblewrap")
    app = App()

    @app.task
    async def fill(ctx: Context) -> None:
        async with ctx.workspace() as workspace:
            await workspace.write("mapped", "...")
            for number in range(WATCHED_FILES_MIN):
                await workspace.write(f"old/{number}", "")

    @app.task
    async def work(ctx: Context) -> list[str]:
        async with ctx.workspace() as workspace:
            server = await workspace.spawn(["python3", "-c", SERVER])

            async def tell(line: str) -> None:
                await server.write(line)
                await server.readline()

            for line in ("a\n", "b\n", "c\n"):
                await ctx.step(Step("tell", inputs=[line]), tell, line)
            for script in ("mv old new", "echo moved > new/7"):
                await ctx.step("shell", workspace.run, ["sh", "-c", script])
            if ctx.attempt == 1:
                raise RuntimeError
            return [(await workspace.read(path)).decode() for path in ("log", "mapped", "new/7")]

    async with AppTester(app, replace(ClusterConfig(), sandbox=SandboxSettings(enabled=is_sandboxed))) as tester:
        await tester.run("fill", user="ann")
        with pytest.raises(RuntimeError):
            await tester.run("work", user="ann", task_id="task")
        assert await tester.run("work", user="ann", task_id="task") == ["a\nb\nc\n", "abc", "moved\n"]
