"""A busy process gets the same replies from ctx.llm.chat, at the same cost, in fewer pieces."""

from collections.abc import Iterator
from typing import Any

import pytest

from tests.integration.worker_agent.sdk.llm.test_providers import CHAT, CLAUDE, GEMINI, RESPONSES, TOOLS, run
from worker_agent import Context, ModelError, Outage
from worker_agent.runtime.pacing import StreamPace
from worker_agent.testing import ModelReply, StandInModel, ToolCall
from worker_agent.testing.stand_in.script import Fault

TEXT = " ".join(f"wörd{number}" for number in range(40))
each_api = pytest.mark.parametrize("name", [RESPONSES, CHAT, CLAUDE, GEMINI])


@pytest.fixture
def model(monkeypatch: pytest.MonkeyPatch, small_trust_store: None) -> Iterator[StandInModel]:
    with StandInModel(word_delay_s=0.002) as running:
        for name, value in running.environment.items():
            monkeypatch.setenv(name, value)
        yield running


def make_busy(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(StreamPace, "interval_s", lambda self, now_s: 0.1)


async def ask(name: str) -> tuple[Any, list[str]]:
    """Return the reply, and the pieces that it has emitted."""
    pieces: list[str] = []

    async def handler(ctx: Context) -> Any:
        emit = ctx.emit

        async def record(value: Any) -> None:
            pieces.append(value)
            await emit(value)

        ctx.emit = record  # type: ignore[method-assign]
        reply = await ctx.llm.chat("hi", model=name, tools=TOOLS, stream=True)
        calls = [call["function"] for call in reply.tool_calls]
        return [reply.text, reply.reasoning, calls, reply.finish_reason, reply.completion_tokens]

    return await run(handler), pieces


@each_api
async def test_the_reply_is_the_same(model: StandInModel, monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    model.script += 2 * [ModelReply(TEXT, reasoning="It is late.", tool_calls=[ToolCall("refund", {"order": 7})])]
    idle_reply, idle_pieces = await ask(name)
    make_busy(monkeypatch)
    busy_reply, busy_pieces = await ask(name)
    assert busy_reply == idle_reply
    assert "".join(busy_pieces) == TEXT
    assert busy_pieces[0] == idle_pieces[0]
    if name != GEMINI:
        assert len(busy_pieces) < len(idle_pieces)


@each_api
@pytest.mark.parametrize("fault", ["early_end", "error_event", "disconnect"])
async def test_half_a_reply_is_still_an_error(
    model: StandInModel, monkeypatch: pytest.MonkeyPatch, name: str, fault: Fault
) -> None:
    model.script.append(ModelReply(TEXT, fault=fault))
    make_busy(monkeypatch)
    with pytest.raises((ModelError, Outage)):
        await ask(name)
