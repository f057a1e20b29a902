"""What steps record of the work of real programs, in a workspace that is large enough to be watched."""

import os
import sqlite3
import subprocess
import sys
from contextlib import closing
from dataclasses import replace

import psutil
import pytest

from coordinator.common.config.sdk import SandboxSettings
from coordinator.common.config.settings import ClusterConfig
from worker_agent import App, BlockingContext, Context, Step
from worker_agent.base.process.restrictions import kernel
from worker_agent.runtime.workspace.descriptors import BATCH_SIZE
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
READER = """import sqlite3, sys
connection = sqlite3.connect(sys.argv[1])
print(*connection.execute("select count(*) from t").fetchone())
connection.close()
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


@pytest.mark.parametrize("files", [BATCH_SIZE, WATCHED_FILES_MIN], ids=["scanned", "watched"])
async def test_an_open_database_keeps_its_locks_and_rows(files):
    """Another process that reads it between steps does not take itself for the last user, and delete the log."""
    app = App()
    counts = []
    descriptors = []

    def count_descriptors(path):
        return sum(each.path.startswith(str(path)) for each in psutil.Process().open_files())

    @app.task
    def work(ctx: BlockingContext) -> None:
        def insert() -> None:
            connection.execute("insert into t values (0)")
            for number in range(files):
                (path / str(number)).write_text(str(len(counts)))

        def count() -> None:
            counts.append(int(subprocess.check_output([sys.executable, "-S", "-c", READER, path / "a.db"])))
            descriptors.append(count_descriptors(path / "a.db-wal"))

        with (
            ctx.workspace_path() as path,
            closing(sqlite3.connect(path / "a.db", isolation_level=None, check_same_thread=False)) as connection,
        ):
            connection.executescript("pragma journal_mode = wal; create table if not exists t(x)")
            for _ in range(3):
                ctx.step(Step("insert", inputs=[]), insert)
                ctx.step(Step("count", inputs=[]), count)
        descriptors.append(count_descriptors(path))

    async with AppTester(app) as tester:
        await tester.run("work", user="ann")
    assert counts == [1, 2, 3]
    assert descriptors[:4] == [2, 2, 2, 0]  # SQLite's own, and one that every step uses again.


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux shows a process its own locks")
async def test_a_file_that_is_left_open_keeps_its_lock_through_the_commit():
    """SQLite would share the lost lock with the connection of the user's next task."""
    app = App()
    are_locked = []

    @app.task
    def work(ctx: BlockingContext) -> None:
        with ctx.workspace_path() as path:
            file = (path / "file").open("w")
            os.lockf(file.fileno(), os.F_LOCK, 0)
        with file:
            are_locked.append(kernel.is_locked(file.fileno()))

    async with AppTester(app) as tester:
        await tester.run("work", user="ann")
    assert are_locked[0]
