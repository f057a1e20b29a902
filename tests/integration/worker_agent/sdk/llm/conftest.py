"""A scripted provider, and a way to run any function as a task that calls it."""

import secrets
from collections.abc import AsyncIterator, Callable
from typing import Any

import pytest

from coordinator.common.config.sdk import LlmSettings
from coordinator.common.config.settings import ClusterConfig
from tests.support.servers.llm import Provider
from worker_agent import App
from worker_agent.runtime.invoke import invoke
from worker_agent.testing import AppTester

KEY = "sk-secret"


class Crash(Exception):
    """Ends an attempt."""


class Tasks(AppTester):
    """Runs functions without arguments as tasks. Plain ones run in a thread."""

    def __init__(self, provider: Provider, refuse_unattributed: bool = False) -> None:
        self._functions: dict[str, Callable[[], Any]] = {}
        self._results: dict[str, Any] = {}
        self._crashing: set[str] = set()
        app = App()

        @app.task()
        async def call(name: str) -> None:
            self._results[name] = await invoke(self._functions[name])
            if name in self._crashing:
                raise Crash

        llm = LlmSettings(base_url=provider.url, refuse_unattributed=refuse_unattributed)
        super().__init__(app, ClusterConfig(llm=llm), replay=False)

    async def call(self, function: Callable[[], Any], user: str = "ann", task_id: str = "") -> Any:
        name = task_id or secrets.token_hex()
        self._functions[name] = function  # A retry keeps its arguments, but may run another function.
        await self.run("call", {"name": name}, user=user, task_id=name)
        return self._results[name]

    async def call_and_crash(self, function: Callable[[], Any]) -> Any:
        """Return the function's result in an attempt of task "t" that then fails. The next call is its retry."""
        self._crashing.add("t")
        with pytest.raises(Crash):
            await self.call(function, task_id="t")
        return self._results["t"]


@pytest.fixture
async def provider(monkeypatch: pytest.MonkeyPatch, small_trust_store: None) -> AsyncIterator[Provider]:
    monkeypatch.setenv("OPENAI_API_KEY", KEY)
    async with Provider().serving() as serving:
        yield serving


@pytest.fixture
async def tasks(provider: Provider) -> AsyncIterator[Tasks]:
    async with Tasks(provider) as running:
        yield running
