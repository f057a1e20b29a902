"""The shortcuts around the providers' libraries change no request."""

import json
from typing import Any

import pytest

from tests.integration.worker_agent.sdk.llm.test_providers import CHAT, CLAUDE, GEMINI, RESPONSES, TOOLS, result, run
from worker_agent import Context
from worker_agent.runtime.llm.library import openai, shortcuts
from worker_agent.testing import ModelReply, StandInModel

CALL = {"id": "call_1", "type": "function", "function": {"name": "refund", "arguments": '{"order": 7}'}}
MESSAGES: list[dict[str, Any]] = [
    {"role": "system", "content": "Be brief."},
    {"role": "user", "content": "Refund my crème brûlée."},
    {"role": "assistant", "content": "One moment.", "tool_calls": [CALL]},
    result("call_1", "paid"),
]
CHANGED_SCHEMA = {"type": "object", "properties": {"reason": {"type": "string", "title": "Reason"}}}
CHANGED_TOOLS = [{"type": "function", "function": {"name": "refund", "parameters": CHANGED_SCHEMA}}]


@pytest.mark.usefixtures("small_trust_store")
@pytest.mark.parametrize("name", [RESPONSES, CHAT, CLAUDE, GEMINI])
async def test_the_provider_gets_the_same_requests(monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    async def handler(ctx: Context) -> None:
        for tools in (TOOLS, TOOLS, CHANGED_TOOLS):
            await ctx.llm.chat(MESSAGES, model=name, tools=tools)

    with StandInModel(default=lambda request: ModelReply("Done.")) as model:
        for variable, value in model.environment.items():
            monkeypatch.setenv(variable, value)
        await run(handler)
        monkeypatch.setattr(openai, "skip_type_walk", lambda resource: None)
        monkeypatch.setattr(shortcuts, "cache_tool_schemas", lambda model: None)
        await run(handler)
    bodies = [json.dumps(each.body) for each in model.requests]
    assert bodies[:3] == bodies[3:]
