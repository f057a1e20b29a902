"""An app and a cron job that run Python statements, and report how each one ended."""

import asyncio
import errno
import json
import multiprocessing
import os
import subprocess
import sys
import tempfile
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from pathlib import Path
from typing import Any

from worker_agent import App, Context

app = App()
helpers: dict[str, Any] = {}
THREADS = ThreadPoolExecutor(1)
PRELUDE = "import ctypes, multiprocessing, os, subprocess, tempfile; from pathlib import Path\n"


def attempt_all(statements: list[str]) -> dict[str, str]:
    """Return "ok" or the name of the error for each statement."""
    outcomes = {}
    for statement in statements:
        try:
            exec(PRELUDE + statement, {})
            outcomes[statement] = "ok"
        except OSError as error:
            outcomes[statement] = errno.errorcode[error.errno or 0]
        except Exception as error:
            outcomes[statement] = repr(error)
    return outcomes


@app.task
async def attempt(ctx: Context, statements: list[str]) -> dict[str, str]:
    return attempt_all(statements)


@app.task
async def shell(ctx: Context, script: str) -> int:
    return await (await asyncio.create_subprocess_shell(script)).wait()


@app.on_startup
def start_helpers() -> None:
    Path(tempfile.gettempdir(), "at-import").touch()
    script = 'while read path; do cat "$path"; echo; done'
    helpers["program"] = subprocess.Popen(script, shell=True, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0)
    helpers["pool"] = ProcessPoolExecutor(1, multiprocessing.get_context("spawn"))


@app.task
def use_helpers(ctx: Context) -> list[str]:
    (file := Path(tempfile.mkdtemp(), "input")).write_text(ctx.user)
    helpers["program"].stdin.write(f"{file}\n".encode())
    return [helpers["program"].stdout.readline().decode().strip(), helpers["pool"].submit(file.read_text).result()]


async def _keep(file: Path, report: str) -> str:
    """Name a file in `report`, and return its text once the test has removed that."""
    await asyncio.to_thread(Path(report).write_text, str(file))
    while await asyncio.to_thread(os.path.exists, report):  # noqa: ASYNC110
        await asyncio.sleep(0.02)
    return await asyncio.to_thread(file.read_text)


@app.task
async def hold(ctx: Context, report: str) -> str:
    (file := Path(tempfile.gettempdir(), str(os.getpid()))).write_text("of bob")
    return await _keep(file, report) if ctx.attempt == 1 else "of bob"


@app.task
async def download(ctx: Context, report: str) -> str:
    async with ctx.browser.page() as page:
        await page.set_content('<a download="letter" href="data:,of bob">letter</a>')
        async with page.expect_download() as started:
            await page.click("a")
        file = await started.value
        await file.save_as(copy := os.path.join(tempfile.gettempdir(), "letter"))
        assert not await (await asyncio.create_subprocess_exec("cat", copy)).wait()
        return await _keep(await file.path(), report)


def _start_in_all_ways(script: str) -> list[int]:
    Path(tempfile.gettempdir(), "from-handler").write_text("mine")
    command = ["/bin/sh", "-c", script]
    return [
        subprocess.call(command),
        subprocess.call(command, env={**os.environ}),
        subprocess.call(command, env={"PATH": os.defpath}),
        os.system(script),
        os.waitpid(os.posix_spawn(command[0], command, os.environ), 0)[1],
        THREADS.submit(subprocess.call, command).result(),
        _call_in_fork(command),
    ]


def _call_in_fork(command: list[str]) -> int:
    if not (child := os.fork()):
        try:
            Path(tempfile.gettempdir(), "from-handler").chmod(0o600)
            os._exit(subprocess.call(command, stdout=subprocess.DEVNULL))
        finally:
            os._exit(1)
    return os.waitpid(child, 0)[1]


@app.task
async def start_async(scripts: list[str]) -> list[list[int]]:
    async def start(script: str, env: dict[str, str] | None) -> int:
        return await (await asyncio.create_subprocess_shell(script, env=env)).wait()

    return [[*_start_in_all_ways(each), await start(each, None), await start(each, {**os.environ})] for each in scripts]


@app.task
def start_plain(scripts: list[str]) -> list[list[int]]:
    return list(map(_start_in_all_ways, scripts))


@app.batch(size=2, wait_s=0.01)
def start_batch(scripts: list[list[str]]) -> list[list[list[int]]]:
    return [list(map(_start_in_all_ways, each)) for each in scripts]


@app.task
async def inbox(ctx: Context, put: str = "") -> str:
    if put:
        await ctx.cache.private.set("inbox", put)
    return str(await ctx.cache.private.get("inbox", ""))


@app.task
async def browse(ctx: Context) -> str:
    async with ctx.browser.page() as page:
        await page.set_content("<title>confined</title>")
        return str(await page.title())


def job() -> None:
    """Attempt the statements in $STATEMENTS, and write the outcomes to $REPORT."""
    Path(os.environ["REPORT"]).write_text(json.dumps(attempt_all(json.loads(os.environ["STATEMENTS"]))))


if "STATEMENTS" in os.environ and "describe" in sys.argv[0]:
    job()
