"""`run` and `spawn` in `AppTester`, which uses real sandboxes, but no cgroup."""

from __future__ import annotations

import asyncio
import os
import shutil
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from coordinator.common.config.sdk import SandboxSettings
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model.errors import ConfigError, InvalidRequest
from tests.support.servers.programs import require_chromium
from tests.support.waiting import WAIT_S
from worker_agent import App, BlockingContext, Context, RunResult, Step, Workspace, current_context
from worker_agent.common.sandbox.service import Sandboxes
from worker_agent.testing import AppTester

Body = Callable[[Workspace], Awaitable[Any]]


class Blocks(AppTester):
    """Runs any function in a block of the user "ann"."""

    def __init__(self, **settings: Any) -> None:
        app, self._bodies, self._results = App(), list[Body](), list[Any]()

        @app.task
        async def block(ctx: Context) -> None:
            async with ctx.workspace() as workspace:
                self._results.append(await self._bodies[-1](workspace))

        @app.task
        def plain(ctx: BlockingContext) -> list[str]:
            with ctx.workspace() as workspace:
                workspace.write(
                    "upper.py", "import sys\nfor line in sys.stdin: print(line.upper(), end='', flush=True)"
                )
                process = workspace.spawn(["python3", "upper.py"])
                process.write("one\n")
                answers = [process.readline().decode(), workspace.run(["python3", "upper.py"], stdin="two").stdout]
                process.close_stdin()
                return [*answers, str(process.wait()), *(each.name for each in workspace.list())]

        super().__init__(app, replace(ClusterConfig(), sandbox=SandboxSettings(**settings)))

    async def inside(self, body: Body) -> Any:
        self._bodies.append(body)
        await self.run("block", user="ann")
        return self._results[-1]

    async def shell(self, script: str, **options: Any) -> RunResult:
        result: RunResult = await self.inside(lambda workspace: workspace.run(["bash", "-ec", script], **options))
        return result


@pytest.fixture(params=[pytest.param(True, marks=pytest.mark.full, id="sandbox"), pytest.param(False, id="off")])
async def either(request: pytest.FixtureRequest) -> AsyncIterator[Blocks]:
    if request.param:
        request.getfixturevalue("bubblewrap")
    async with Blocks(enabled=request.param) as blocks:
        yield blocks


@pytest.fixture
async def blocks(bubblewrap: None) -> AsyncIterator[Blocks]:
    async with Blocks(memory_bytes_max=128 << 20) as created:
        yield created


@pytest.mark.smoke("workspaces")
async def test_run_returns_the_status_and_bounded_output(either: Blocks, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("OPENAI_API_KEY", "secret")
    script = r"mkdir a; cat; echo $MINE$OPENAI_API_KEY; printf '\377' >&2; exit 3"
    assert await either.shell(script, stdin="in ", env={"MINE": "é"}) == RunResult(3, "in é\n", "\ufffd")
    assert (await either.shell("pwd", cwd="a")).stdout.endswith("/workspace/a\n")
    assert (await either.shell("wc -c", stdin=bytes(5_000_000))).stdout == "5000000\n"
    assert (await either.shell("true", stdin=bytes(5_000_000))).exit_status == 0
    result = await either.shell("echo first; head -c 3M /dev/zero; echo final", output_bytes_max=12)
    assert result == RunResult(0, f"first\n\n[{3 << 20} bytes omitted]\nfinal\n", "", is_truncated=True)


async def test_a_timeout_kills_the_process_group_and_keeps_the_output(either: Blocks) -> None:
    async def body(workspace: Workspace) -> RunResult:
        await workspace.run(["true"])
        return await workspace.run(["sh", "-c", "echo begun; sleep 1000 | cat"], timeout_s=1)

    assert await either.inside(body) == RunResult(-9, "begun\n", "", is_timed_out=True)


async def test_a_plain_handler_talks_to_a_running_program(either: Blocks) -> None:
    assert await either.run("plain", user="ann") == ["ONE\n", "TWO", "0", "upper.py"]


async def test_errors_of_a_running_program_are_logged_in_whole_lines(
    either: Blocks, caplog: pytest.LogCaptureFixture
) -> None:
    async def body(workspace: Workspace) -> None:
        await (await workspace.spawn(["sh", "-c", "exec >&2; printf a; sleep 0.1; echo b; printf c"])).wait()

    with caplog.at_level("INFO", "task"):
        await either.inside(body)
    assert {each for each in caplog.messages if each.startswith("sh:")} == {"sh: ab", "sh: c"}


async def test_a_program_may_be_left_running_but_not_used_after_the_block(either: Blocks) -> None:
    async def body(workspace: Workspace) -> Workspace:
        await (await workspace.spawn(["yes"])).readline()
        await (await workspace.spawn(["sleep", "1000"])).kill()
        escape = "import os, select; os.fork() or (os.setsid(), (p := select.poll()).register(1, 0), p.poll())"
        await (await workspace.spawn(["python3", "-c", escape])).wait()  # It keeps the pipe until that is closed.
        for command in ("ls -l", [], ["echo", 1], ["a\0"]):
            with pytest.raises(InvalidRequest, match="command"):
                await workspace.run(command)  # type: ignore[arg-type]
        return workspace

    workspace = await either.inside(body)
    with pytest.raises(InvalidRequest, match="block has ended"):
        await workspace.run(["true"])


async def test_without_bubblewrap_files_work_and_run_says_what_to_do(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", "/nowhere")
    async with Blocks() as blocks:
        await blocks.inside(lambda workspace: workspace.write("a", "b"))
        with pytest.raises(ConfigError, match=r"(install bubblewrap|needs Linux).*sandbox\.enabled = false"):
            await blocks.shell("true")


@pytest.mark.full
async def test_a_server_that_one_command_starts_answers_the_next(blocks: Blocks) -> None:
    async def body(workspace: Workspace) -> list[RunResult]:
        await workspace.write("site/index.html", "hello")
        await workspace.run(["sh", "-c", "python3 -m http.server 8000 &"], cwd="site")
        fetch = ["curl", "-s", "--retry", "30", "--retry-delay", "1", "--retry-connrefused", "http://127.0.0.1:8000/"]
        return [await workspace.run(fetch), await workspace.run(fetch), await workspace.run(["missing"])]

    first, second, missing = await blocks.inside(body)
    assert first.stdout == second.stdout == "hello"
    assert missing == RunResult(127, "", "missing: No such file or directory\n")


@pytest.mark.full
async def test_a_step_stores_files_of_one_moment(blocks: Blocks) -> None:
    """A program keeps two files equal or one apart, and the retry gets them as the step ended."""
    count = "i=0; while :; do echo $((++i)) >> a; echo $i >> z; done"

    async def start(workspace: Workspace) -> None:
        await workspace.write("m", os.urandom(20 << 20))
        await workspace.run(["bash", "-c", f"({count}) & until test -e z; do :; done"])

    async def body(workspace: Workspace) -> list[int]:
        await current_context().step(Step("start", inputs=[count]), start, workspace)
        return [(await workspace.read(name)).count(b"\n") for name in "az"]

    first, last = await blocks.inside(body)  # This is the result of the tester's replay.
    assert first - last in (0, 1)


@pytest.mark.full
async def test_links_that_a_program_swaps_in_are_never_followed(blocks: Blocks, tmp_path: Path) -> None:
    (tmp_path / "file").write_text("secret")
    swap = f"while :; do mkdir d; echo mine > d/file; rm -r d; ln -s {tmp_path} d; rm d; done"

    async def body(workspace: Workspace) -> set[bytes]:
        await workspace.spawn(["bash", "-c", swap])
        calls = [workspace.read("d/file") for _ in range(300)] + [workspace.write("d/new", "") for _ in range(100)]
        return {each for each in await asyncio.gather(*calls, return_exceptions=True) if isinstance(each, bytes)}

    assert await blocks.inside(body) <= {b"", b"mine\n"}
    assert os.listdir(tmp_path) == ["file"]


@pytest.mark.full
async def test_a_secret_stays_hidden_beneath_a_listed_path_of_a_hidden_one(bubblewrap: None, tmp_path: Path) -> None:
    (keys := tmp_path / "private/software/keys").mkdir(parents=True)
    (keys / "key").write_text("secret")
    settings = SandboxSettings(read_only_paths=(str(tmp_path), str(keys.parent)))
    await (sandboxes := Sandboxes(settings, [str(tmp_path / "private"), str(keys)])).probe()
    assert not sandboxes.gaps


@pytest.mark.full
async def test_processes_may_exit_while_they_are_sampled(blocks: Blocks, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("worker_agent.common.sandbox.host.SAMPLE_INTERVAL_S", 0)
    assert (await blocks.shell("for _ in $(seq 300); do /bin/true | /bin/true; done")).exit_status == 0


@pytest.mark.full
async def test_memory_and_processes_are_limited_without_a_cgroup(blocks: Blocks) -> None:
    hog = "python3 -c 'import mmap, time; m = mmap.mmap(-1, 200 << 20); [m.write(bytes(1 << 20)) for _ in range(200)]; "
    assert (await blocks.shell(f"{hog}time.sleep(1000)'", timeout_s=WAIT_S)) == RunResult(-9, "", "")
    threads = "import _thread as t, time\nfor _ in range(1100): t.start_new_thread(time.sleep, (99,))\ntime.sleep(99)"
    result = await blocks.shell(f"python3 -c '{threads}'", timeout_s=WAIT_S)
    assert result.exit_status
    assert not result.is_timed_out
    assert "No space" in (await blocks.shell("head -c 100M /dev/zero > /tmp/large")).stderr


TOOLS = {
    "python3": """python3 -c 'import multiprocessing as m, os; os.openpty(); assert m.Pool(2).map(abs, [-1]) == [1]'
        mkfifo pipe; echo a > pipe & test $(cat pipe) = a; echo b > /tmp/b; echo c > /dev/stdout; whoami
        printf '#!/bin/sh' > script; chmod +x script; ./script; tar c script | tar xC /tmp; flock script true""",
    "script": "script -qec 'test -t 0 && stty size' /dev/null",
    "git": """git init -q a; cd a; ln -s /usr/bin/env link; git add .; git -c user.name=a -c user.email=a commit -qm a
        git clone -q . ../b; ../b/link true""",
    "uv": "uv venv -q; .venv/bin/python -c ''",
    "node": """node -e 'fs.watch(".", () => process.exit()); fs.writeFileSync("a", "")'""",
    "gdb": "gdb -batch -ex starti -ex 'break *$pc+3' -ex continue /bin/true | grep -E 'Breakpoint 1,|exited normally'",
}


@pytest.mark.full
@pytest.mark.usefixtures("bubblewrap")
@pytest.mark.parametrize("tool", TOOLS)
async def test_ordinary_tools_work(tool: str) -> None:
    if not (program := shutil.which(tool)):
        pytest.skip(f"{tool} is not installed")
    async with Blocks(read_only_paths=(os.path.dirname(program),)) as blocks:
        result = await blocks.shell(TOOLS[tool], timeout_s=WAIT_S)
        assert result.exit_status == 0, result


@pytest.mark.full
@pytest.mark.usefixtures("bubblewrap")
async def test_headless_chromium_works() -> None:
    """Its own sandbox needs namespaces, which a program cannot create."""
    chromium = require_chromium()
    async with Blocks(read_only_paths=(str(chromium.parent),)) as blocks:
        page = "'data:text/html,<script>document.write(6*7)</script>'"
        result = await blocks.shell(f"{chromium} --headless --no-sandbox --dump-dom {page}", timeout_s=WAIT_S)
        assert "42" in result.stdout, result


async def test_output_is_read_in_bounded_parts(either: Blocks) -> None:
    async def body(workspace: Workspace) -> list[bytes]:
        process = await workspace.spawn(["printf", "ab"])
        return [await process.read(1), await process.read(), await process.read()]

    assert await either.inside(body) == [b"a", b"b", b""]


@pytest.mark.full
async def test_output_continues_after_it_has_filled_the_buffer(blocks: Blocks, monkeypatch: pytest.MonkeyPatch) -> None:
    """The output exceeds the pipe too, so the program ends only if reading resumes."""
    monkeypatch.setattr("worker_agent.common.sandbox.output.LINE_BYTES_MAX", 1024)
    result = await blocks.shell("head -c 3000000 /dev/zero; echo done >&2")
    assert result.stderr == "done\n"
