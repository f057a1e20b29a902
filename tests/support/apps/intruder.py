"""An app and a cron job that run Python statements, and report how each one ended."""

import asyncio
import errno
import json
import os
import tempfile
from pathlib import Path

from worker_agent import App, Context

app = App()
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
async def browse(ctx: Context) -> str:
    async with ctx.browser.page() as page:
        await page.set_content("<title>confined</title>")
        return str(await page.title())


def job() -> None:
    """Attempt the statements in $STATEMENTS, and write the outcomes to $REPORT."""
    Path(os.environ["REPORT"]).write_text(json.dumps(attempt_all(json.loads(os.environ["STATEMENTS"]))))
