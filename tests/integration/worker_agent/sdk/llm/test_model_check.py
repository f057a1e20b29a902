"""`clusterctl models check`, against the stand-in."""

import json
from pathlib import Path

import pytest

from coordinator.common.config.loader import config_without_cluster
from tests.support.forking import run_clusterctl
from worker_agent.examples.models import ANTHROPIC_MODEL, GOOGLE_MODEL, OPENAI_MODEL
from worker_agent.testing import HttpError, ModelRequest, StandInModel, ToolCall
from worker_agent.testing.model_check import check_model

CLAUDE = f"anthropic:{ANTHROPIC_MODEL}"


def obedient(request: ModelRequest) -> str | ToolCall:
    """Call the tool, and then repeat its result."""
    results = [part.text for part in request.parts if part.kind == "tool_result"]
    if request.tools and not results:
        return ToolCall("door_code", {"door": "front"})
    return f"It is {results}."


def test_the_command_checks_the_model_and_its_fallbacks(tmp_path: Path) -> None:
    """It needs no cluster. A fallback whose key is missing fails the command, and the others are still checked."""
    with StandInModel(default=obedient) as model:
        variables = model.environment | {
            "HOME": str(tmp_path),
            "CLUSTER__LLM__MODEL": f"openai:{OPENAI_MODEL}",
            "CLUSTER__LLM__FALLBACK": f'["google:{GOOGLE_MODEL}"]',
            **dict.fromkeys(("GEMINI_API_KEY", "GOOGLE_API_KEY", "GOOGLE_GEMINI_BASE_URL"), ""),
        }
        done = run_clusterctl("models", "check", "-o", "json", directory=tmp_path, variables=variables)
    *working, broken = json.loads(done.stdout)["findings"]
    checks = {each["check"].partition(": ")[2]: each["result"] for each in working}
    assert checks == dict.fromkeys(("tool loop", "second turn", "prompt cache", "cost"), "ok")
    assert "which cost $0.0" in working[-1]["detail"]
    assert (broken["result"], done.returncode) == ("failed", 1)
    assert "set GEMINI_API_KEY" in broken["detail"]


@pytest.mark.parametrize(
    ("model", "results"),
    [
        (lambda: StandInModel(default=obedient), ["ok", "ok", "ok", "ok"]),
        (StandInModel, ["warning", "warning", "ok", "ok"]),
        (lambda: StandInModel([obedient, HttpError(400)]), ["failed", "ok"]),
        (lambda: StandInModel([HttpError(401)]), ["failed"]),
    ],
    ids=["works", "ignores tools", "refuses the result", "wrong key"],
)
async def test_each_fault_has_its_finding(
    model: type[StandInModel], results: list[str], monkeypatch: pytest.MonkeyPatch, small_trust_store: None
) -> None:
    with model() as running:
        for name, value in running.environment.items():
            monkeypatch.setenv(name, value)
        findings = await check_model(config_without_cluster(), CLAUDE)
    assert [each.result for each in findings] == results, findings
