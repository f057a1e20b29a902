"""Tasks that run shell scripts in the user's workspace."""

import asyncio
import fcntl
import os
import re
import sqlite3
import subprocess
from contextlib import closing, nullcontext, suppress

from tools.dev.environment import ROOT
from worker_agent import App, BlockingContext, Context

app = App()

_, _SAMPLE, *_ = re.findall(r"```python.*?\n(.*?)```", (ROOT / "tools/docs/agents/workspaces.md").read_text(), re.S)
exec(_SAMPLE.replace("def shell", "def shell_of_guide"), {"app": app, "__name__": __name__})


@app.task(attempts_max=1)
async def shell(ctx: Context, script: str) -> str:
    async with ctx.workspace():
        process = await asyncio.create_subprocess_shell(
            script, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, start_new_session=True
        )
        return (await process.communicate())[0].decode()


@app.task(attempts_max=1)
def every_starter(ctx: BlockingContext) -> dict[str, str]:
    """Return the environment that each way of starting a program gives it."""
    with ctx.workspace() as path:
        subprocess.run("env > run", shell=True, check=True, preexec_fn=os.setpgrp)
        subprocess.run("env > copy", shell=True, check=True, env={**os.environ, "CHOSEN": "yes"}, process_group=0)
        os.system("env > system")
        os.spawnlp(os.P_WAIT, "sh", "sh", "-c", "env > fork")
        return {file.name: file.read_text().replace(str(path), "WORKSPACE") for file in path.iterdir()}


@app.task(attempts_max=1)
async def hold(ctx: Context, script: str) -> None:
    """Run a script, emit this process's id and the workspace's path, and wait for the signal `go`."""
    async with ctx.workspace() as path:
        await asyncio.to_thread(subprocess.run, script, shell=True, check=True)
        await ctx.emit(f"{os.getpid()} {path}")
        await ctx.wait_for("go")


@app.task(attempts_max=2)
def sleep_once(ctx: BlockingContext, in_workspace: bool, in_step: bool) -> int:
    """Emit the id of a program, and return its status. It hangs in the first attempt."""

    def sleep() -> int:
        with subprocess.Popen(["sleep", "1000" if ctx.attempt == 1 else "0"]) as process:
            ctx.emit(process.pid)
            return process.wait()

    with ctx.workspace() if in_workspace else nullcontext():
        return ctx.step("sleep", sleep) if in_step else sleep()


@app.task(attempts_max=1)
def capture(ctx: BlockingContext, script: str) -> int:
    with ctx.workspace():
        return len(subprocess.run(script, shell=True, capture_output=True, check=False).stderr)


@app.task(attempts_max=1)
async def lock_on_loop(ctx: Context, script: str, how: str) -> None:
    """Lock the file `db`, once a script has printed a line."""

    def lock() -> None:
        with closing(sqlite3.connect(path / "db", timeout=1000)) as database, (path / "db").open("a") as file:
            for _ in range(9 if how == "wal" else 0):
                with suppress(sqlite3.OperationalError):
                    database.execute("select * from t")
            getattr(fcntl, how)(file, fcntl.LOCK_EX) if "lock" in how else database.execute("create table a(b)")

    async with ctx.workspace() as path:
        process = await asyncio.create_subprocess_shell(script, stdout=subprocess.PIPE)
        assert process.stdout
        await process.stdout.readline()
        lock()


@app.task(attempts_max=1)
def move_during(ctx: BlockingContext, script: str) -> bool:
    """Keep moving `sub/answer` up while a script runs, and return whether a link ever arrived."""
    with ctx.workspace() as path, subprocess.Popen(script, shell=True) as process:
        while process.poll() is None and not (path / "answer").is_symlink():
            with suppress(OSError):
                (path / "sub/answer").replace(path / "answer")
        return (path / "answer").is_symlink()


@app.task(attempts_max=1)
def read_during(ctx: BlockingContext, script: str) -> list[str]:
    """Return what the file `answer` has held while a script ran."""
    with ctx.workspace() as path, subprocess.Popen(script, shell=True) as process:
        seen = set()
        while process.poll() is None:
            with suppress(OSError):
                seen.add((path / "answer").resolve().read_text())
        return sorted(seen)


@app.task(attempts_max=1)
async def with_proxy(ctx: Context, script: str, in_workspace: bool) -> None:
    """Run a script with a proxy's URL and key as arguments, emit them and its output, and wait for the signal `go`."""
    async with ctx.workspace() if in_workspace else nullcontext(), ctx.llm.proxy(models=["any"]) as proxy:
        arguments = f"{proxy.base_url} {proxy.api_key}"
        await ctx.emit(f"{arguments}\n{await asyncio.to_thread(subprocess.getoutput, f'{script} {arguments}')}")
        await ctx.wait_for("go")
