"""An untested version of the OpenAI Agents SDK is accepted only if its calls pass through the adapter."""

from __future__ import annotations

import importlib
import subprocess
import sys
import threading
from pathlib import Path
from typing import Any

import pytest
from agents import Runner
from agents.run_internal import tool_execution, turn_input, turn_preparation
from agents.tool import _invoke_function_tool_with_metadata
from agents.tracing import get_trace_provider

from coordinator.common.model.errors import ConfigError
from worker_agent.integrations.openai_agents import trial


@pytest.fixture(autouse=True)
def untested(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(trial, "TESTED", "0.0.1")


async def test_a_version_that_works_is_accepted_inside_an_event_loop() -> None:
    """The trial leaves no thread that a fork would lose, and the app keeps its trace provider."""
    threads = set(threading.enumerate())
    provider = get_trace_provider()
    with trial.trying_version():
        pass
    assert set(threading.enumerate()) <= threads
    assert get_trace_provider() is provider


@pytest.mark.parametrize("mode", ["plain", "streamed"])
@pytest.mark.parametrize("bypassed", ["model", "tool"])
def test_a_version_that_bypasses_a_wrapper_is_refused(
    monkeypatch: pytest.MonkeyPatch, bypassed: str, mode: str
) -> None:
    """Every name still exists."""
    method = "run" if mode == "plain" else "run_streamed"
    start = getattr(Runner, method)

    def start_with_bypass(*arguments: Any, **options: Any) -> Any:
        if bypassed == "model":
            monkeypatch.setattr(turn_input, "get_model", turn_preparation.get_model)
        else:
            monkeypatch.setattr(
                tool_execution, "_invoke_function_tool_with_metadata", _invoke_function_tool_with_metadata
            )
        return start(*arguments, **options)

    monkeypatch.setattr(Runner, method, start_with_bypass)
    with pytest.raises(ConfigError) as raised, trial.trying_version():
        pass
    assert f"(a {bypassed} call of a {mode} run would not be recorded); it is tested with 0.0.1" in str(raised.value)
    assert f"run `pip --python {sys.executable} install openai-agents==0.0.1`" in str(raised.value)


@pytest.mark.full
def test_the_import_tries_a_new_version(tmp_path: Path) -> None:
    """The trial's thread does not wait for the import that has started it."""
    record = tmp_path / "openai_agents-99.0.dist-info"
    record.mkdir()
    (record / "METADATA").write_text("Name: openai-agents\nVersion: 99.0\n")
    script = f"""
import sys
sys.path.insert(0, {str(tmp_path)!r})
import worker_agent.integrations.openai_agents
print("agents.testing" in sys.modules)
"""
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True)
    assert (done.stdout, done.stderr) == ("True\n", "")


def test_a_version_that_lacks_a_name_gets_the_same_error() -> None:
    """The app does not see a bare ImportError."""
    with pytest.raises(ConfigError, match=r"does not work with openai-agents .*agents\.gone"), trial.trying_version():
        importlib.import_module("agents.gone")
