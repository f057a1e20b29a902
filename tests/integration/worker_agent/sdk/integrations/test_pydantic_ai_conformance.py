"""Pydantic AI's own conformance suite for durable engines, on AppTester."""

from __future__ import annotations

from collections.abc import AsyncIterator
from dataclasses import replace
from typing import Any
from uuid import uuid4

import pytest
from pydantic_ai import Agent
from pydantic_ai.durable_exec.conformance import DurableEngineSuite, EngineRun

from worker_agent import App, Context
from worker_agent.sdk.integrations.pydantic_ai import Durability
from worker_agent.sdk.testing import AppTester


class Engine:
    """Recovers a run by giving a new task a copy of its journal."""

    name = "Fleet Coordinator"

    def __init__(self) -> None:
        self._runs: dict[str, tuple[Agent[None, str], str]] = {}
        app = App()

        @app.task
        async def turn(ctx: Context) -> str:
            agent, prompt = self._runs[ctx.task_id]
            return (await agent.run(prompt)).output

        self.tester = AppTester(app, replay=False)

    def durability(self) -> Durability[None]:
        return Durability()

    async def run(self, agent: Agent[None, str], prompt: str) -> EngineRun:
        self._runs[task_id := uuid4().hex] = agent, prompt
        return await self._run(task_id)

    async def recover(self, run: EngineRun, *, after: int | None = None) -> EngineRun:
        self._runs[task_id := uuid4().hex] = self._runs[run.id]
        original = self.tester._tasks[run.id]
        steps = [each for each in original.steps if each.kind == "step"]
        kept = original.steps if after is None else original.steps[: original.steps.index(steps[after - 1]) + 1]
        self.tester._tasks[task_id] = replace(original, steps=list(kept))
        return await self._run(task_id)

    async def _run(self, task_id: str) -> EngineRun:
        output: Any
        try:
            output = await self.tester.run("turn", user="ann", task_id=task_id)
        except Exception as error:
            output = error
        entries = self.tester._tasks[task_id].steps
        units, failed = ([each.name for each in entries if each.kind == kind] for kind in ("step", "failure"))
        return EngineRun(task_id, output, units=units, failed=failed)


class TestDurability(DurableEngineSuite):
    pytestmark: Any = []  # noqa: RUF012 (pytest-asyncio runs these, not anyio's plugin)

    @pytest.fixture
    async def engine(self, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Engine]:
        monkeypatch.setenv("PYDANTIC_AI_REQUIRE_CONFORMANCE_EXTRAS", "1")
        async with (engine := Engine()).tester:
            yield engine
