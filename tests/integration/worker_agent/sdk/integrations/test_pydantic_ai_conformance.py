"""Pydantic AI's own conformance suite for durable engines, on AppTester."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Any
from uuid import uuid4

import pytest
from pydantic_ai import Agent
from pydantic_ai.durable_exec.conformance import DurableEngineSuite, EngineRun

from coordinator.api.v1.dispatch_pb2 import AttemptWrite
from tests.support.drivers.turn import journal
from worker_agent import App, Context
from worker_agent.integrations.pydantic_ai import Durability
from worker_agent.tasks.executor.attempt.messages import PATIENCE_S
from worker_agent.testing import AppTester

pytestmark = pytest.mark.full


class Engine:
    """Recovers a run in a new task, whose first attempt stores a copy of the run's journal and fails."""

    name = "Fleet Coordinator"

    def __init__(self) -> None:
        self._runs: dict[str, tuple[Agent[None, str], str]] = {}
        self._copied: list[bytes] = []
        app = App()

        @app.task
        async def turn(ctx: Context, name: str) -> str:
            if self._copied:
                (attempt,) = self.tester._cluster.running.values()
                attempt.link.write(AttemptWrite(steps=self._copied))
                self._copied = []
                raise ConnectionError
            agent, prompt = self._runs[name]
            return (await agent.run(prompt)).output

        self.tester: AppTester = AppTester(app, replay=False)

    def durability(self) -> Durability[None]:
        return Durability()

    async def run(self, agent: Agent[None, str], prompt: str) -> EngineRun:
        self._runs[task_id := uuid4().hex] = agent, prompt
        return await self._run(task_id)

    async def recover(self, run: EngineRun, *, after: int | None = None) -> EngineRun:
        self._runs[task_id := uuid4().hex] = self._runs[run.id]
        original = journal(self.tester, run.id)
        steps = [each for each in original if each.kind == "step"]
        kept = original if after is None else original[: original.index(steps[after - 1]) + 1]
        self._copied = [each.SerializeToString() for each in kept]
        if kept:
            await self._run(task_id)
        return await self._run(task_id)

    async def _run(self, task_id: str) -> EngineRun:
        output: Any
        try:
            output = await self.tester.run("turn", {"name": task_id}, user="ann", task_id=task_id)
        except Exception as error:
            output = error
        entries = journal(self.tester, task_id)
        units, failed = ([each.name for each in entries if each.kind == kind] for kind in ("step", "failure"))
        return EngineRun(task_id, output, units=units, failed=failed)


class TestDurability(DurableEngineSuite):
    pytestmark: Any = []  # noqa: RUF012 (pytest-asyncio runs these, not anyio's plugin)

    @pytest.fixture
    async def engine(self, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Engine]:
        monkeypatch.setenv("PYDANTIC_AI_REQUIRE_CONFORMANCE_EXTRAS", "1")
        # A recovery sits out the suite's own timeouts, and as a new task it gets no credit for the original's time.
        monkeypatch.setattr("worker_agent.testing.process.local.PATIENCE_S", PATIENCE_S)
        async with (engine := Engine()).tester:
            yield engine
