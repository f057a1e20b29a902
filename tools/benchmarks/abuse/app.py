"""The app that the workers run in `tools/bench abuse`."""

import re
from typing import Annotated

from pydantic import Field

from tools.benchmarks.turn.app import turn
from worker_agent import App

app = App()
app.task(serial=True)(turn)


@app.task
async def count(
    tags: set[int] | None = None,
    scores: dict[int, int] | None = None,
    word: Annotated[str, Field(pattern=re.compile("^(a+)+$"))] = "a",
) -> int:
    """Take types whose validation has a bad worst case."""
    return len(tags or scores or word)
