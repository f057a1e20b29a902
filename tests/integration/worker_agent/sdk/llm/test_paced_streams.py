"""A paced attempt gets the same replies from ctx.llm.chat, at the same cost, in fewer pieces."""

from collections.abc import Iterator
from typing import Any

import pytest

from tests.integration.worker_agent.sdk.llm.test_providers import CHAT, CLAUDE, GEMINI, RESPONSES, TOOLS, run
from worker_agent import Context, ModelError, Outage
from worker_agent.runtime.pacing import start_pacing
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
async def test_the_reply_is_the_same(model: StandInModel, name: str) -> None:
    model.script += 2 * [ModelReply(TEXT, reasoning="It is late.", tool_calls=[ToolCall("refund", {"order": 7})])]
    plain_reply, plain_pieces = await ask(name)
    start_pacing()
    paced_reply, paced_pieces = await ask(name)
    assert paced_reply == plain_reply
    assert "".join(paced_pieces) == TEXT
    assert paced_pieces[0] == plain_pieces[0]
    if name != GEMINI:
        assert len(paced_pieces) < len(plain_pieces)


@each_api
@pytest.mark.parametrize("fault", ["early_end", "error_event", "disconnect"])
async def test_half_a_reply_is_still_an_error(model: StandInModel, name: str, fault: Fault) -> None:
    model.script.append(ModelReply(TEXT, fault=fault))
    start_pacing()
    with pytest.raises((ModelError, Outage)):
        await ask(name)


async def test_reasoning_in_tags_stays_apart_from_the_answer(model: StandInModel) -> None:
    model.script.append(ModelReply(f"<think> {TEXT} </think>{TEXT}"))
    start_pacing()
    [text, reasoning, *_], pieces = await ask(CHAT)
    assert text == reasoning.strip() == "".join(pieces) == TEXT
    assert pieces[0].strip() == "wörd0"
