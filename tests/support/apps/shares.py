"""Handlers through which one user could crowd out another."""

import os

from worker_agent import App

app = App()


@app.task
async def process_id(rows: list[int], text: str = "") -> int:
    return os.getpid()


@app.batch(size=2, wait_s=30)
def parse(text: list[str]) -> list[int]:
    return [int(each) for each in text]
