"""The real Claude Agent SDK, with the Claude Code that it bundles, in the sandbox and on the stand-in model."""

import sys
from dataclasses import replace
from pathlib import Path

import pytest

from coordinator.common.config.sdk import SandboxSettings
from coordinator.common.config.settings import ClusterConfig
from tests.support.app_cluster import app_cluster
from tests.support.waiting import WAIT_S, wait_until
from tools.dev.environment import ROOT, cache_directory, create_once, run, run_uv
from worker_agent.testing import ModelRequest, StandInModel, ToolCall

pytestmark = [pytest.mark.models, pytest.mark.timeout(10 * WAIT_S)]  # The first run downloads 100 MB.

VERSION = "0.2.207"


def install() -> Path:
    """Return a virtual environment that has the SDK."""
    directory = cache_directory() / f"claude-agent-sdk-{VERSION}"

    def create() -> None:
        run([sys.executable, "-m", "venv", "--without-pip", directory], "creating an environment")
        run_uv(ROOT, ["install", f"--python={directory}", f"claude-agent-sdk=={VERSION}"], "installing the SDK")

    create_once(directory, create)
    return directory


def reply(request: ModelRequest) -> ToolCall | str:
    """Ask for the program's key, and repeat it."""
    if "Bash" not in request.tools:  # A background call.
        return "{}"
    results = [part.text for part in request.parts if part.kind == "tool_result"]
    return results[0].splitlines()[0] if results else ToolCall("Bash", {"command": "env | grep ANTHROPIC_API_KEY"})


def test_claudes_agent_is_metered(tmp_path: Path, bubblewrap: None, monkeypatch: pytest.MonkeyPatch) -> None:
    """It runs a tool, never sees the real key, has no request refused, and its second call reads the cache."""
    environment = install()

    def change(config: ClusterConfig) -> ClusterConfig:
        return replace(config, sandbox=SandboxSettings(read_only_paths=(str(environment),)))

    with StandInModel(default=reply, api_key="sk-ant-secret") as model:
        for name, value in model.environment.items():
            monkeypatch.setenv(name, value)
        with app_cluster(tmp_path, "tests.support.apps.budgets:app", workers=1, change=change) as cluster:
            client = cluster.client()
            arguments = {"python": str(environment / "bin/python"), "prompt": "What is your key?"}
            task = client.tasks.submit("claude_agent", arguments, user="ann")
            assert task.result(3 * WAIT_S) == "ANTHROPIC_API_KEY=sk-sandbox\n"
            assert not [line.text for line in task.logs() if "refused" in line.text]
            wait_until(lambda: not client.quotas.usage().open_reservations, "all reservations are settled")
            [usage] = client.quotas.history("model", user="ann")

    assert model.refusals == []
    assert usage.input_tokens == sum(request.input_tokens for request in model.requests)
    assert (usage.calls, usage.estimated_calls, usage.unpriced_calls) == (len(model.requests), 0, 0)
    assert usage.cached_tokens > 0.4 * usage.input_tokens
