"""What a turn of a long thread stores, and what the record of its prompt says instead of repeating the thread."""

import random
import re
from pathlib import Path
from typing import Any

import pytest

from coordinator.common.config.sdk import LlmSettings
from coordinator.common.config.settings import ClusterConfig
from worker_agent import App, Context
from worker_agent.examples.models import ANTHROPIC_MODEL, GOOGLE_MODEL, OPENAI_MODEL
from worker_agent.testing import AppTester, ModelReply, StandInModel, ToolCall

COMPATIBLE = "qwen3"
MODELS = [f"openai:{OPENAI_MODEL}", COMPATIBLE, f"anthropic:{ANTHROPIC_MODEL}", f"google:{GOOGLE_MODEL}"]
TOOLS = [{"type": "function", "function": {"name": "look"}}]
WORDS = re.findall(r"[a-z]+", (Path(__file__).parents[5] / "LICENSE").read_text())
"""In a random order, they compress less than prose does."""

app = App()


@app.task(serial="thread")
async def chat(ctx: Context, message: str) -> str:
    return (await ctx.llm.reply()).text


@app.task(serial="thread")
async def agent(ctx: Context, messages: list[dict[str, Any]]) -> str:
    messages = [{"role": "system", "content": "Be brief."}, *messages]
    if messages[-1]["content"] == "redact":
        messages[1]["content"] = "(hidden)"
    while (reply := await ctx.llm.chat(messages, tools=TOOLS, stream=True)).tool_calls:
        result = {"role": "tool", "tool_call_id": reply.tool_calls[0]["id"], "content": "It is in Tromsø."}
        messages += [reply.message, result]
    return reply.text


@pytest.fixture(autouse=True)
def _own_server(monkeypatch: pytest.MonkeyPatch, small_trust_store: None) -> None:
    """Make a bare name mean a compatible server."""
    monkeypatch.setenv("OPENAI_BASE_URL", "http://models.example/v1")


def running(model: StandInModel, name: str = COMPATIBLE) -> AppTester:
    return AppTester(app, ClusterConfig(llm=LlmSettings(model=name)), model=model)


async def say(tester: AppTester, task: str, text: str, **options: Any) -> None:
    await tester.result(await tester.post(task, text, user="ann", thread="a", **options))


def last_prompt(tester: AppTester) -> list[tuple[str, str]]:
    return [(each.role, each.text) for each in tester.model_calls[-1].prompt]


@pytest.mark.parametrize("message_chars", [100, 2_000])
async def test_a_turn_stores_at_most_five_times_its_text(message_chars: int) -> None:
    """Its reply is streamed word by word, after a history of two such turns."""
    rng = random.Random(1)

    def prose(chars: int) -> str:
        return " ".join(rng.choices(WORDS, k=chars))[:chars]

    with StandInModel(default=lambda _: prose(4_096 - message_chars)) as model:
        async with running(model) as tester:
            for _ in range(2):
                await say(tester, "chat", prose(message_chars))
            shard = tester._cluster.shard
            before_bytes = shard.size("ann").bytes
            await say(tester, "chat", prose(message_chars))
            assert shard.size("ann").bytes - before_bytes <= 5 * 4_096


@pytest.mark.parametrize("name", MODELS)
async def test_the_record_of_a_prompt_names_the_positions_of_earlier_turns(name: str) -> None:
    """That includes tool calls and their results, in the format of each API. What the handler adds is kept."""
    call = ToolCall("look", {"for": "blå hat", "in": "Norway"})
    with StandInModel([ModelReply(tool_calls=[call])], default="Fine.") as model:
        async with running(model, name) as tester:
            await say(tester, "agent", "Where is my hat?")
            await say(tester, "agent", "Thanks.")
            assert last_prompt(tester) == [
                ("system", "Be brief."),
                ("thread", "positions 1 to 4 of thread 'a'"),
                ("user", "Thanks."),
            ]
            await say(tester, "agent", "redact")
            assert last_prompt(tester)[1:3] == [("user", "(hidden)"), ("thread", "positions 2 to 7 of thread 'a'")]


async def test_a_range_leaves_out_what_was_edited_away() -> None:
    """The turn's own message is recorded even if the thread has the same text."""
    with StandInModel(default="Fine.") as model:
        async with running(model) as tester:
            await say(tester, "chat", "hi")
            await say(tester, "chat", "to Olso")
            await say(tester, "chat", "to Oslo", replaces=4)
            await say(tester, "chat", "hi")
            assert last_prompt(tester) == [
                ("thread", "positions 1 to 2 of thread 'a'"),
                ("thread", "positions 8 to 9 of thread 'a'"),
                ("user", "hi"),
            ]


async def test_a_summary_is_named_by_its_own_position() -> None:
    """It comes first in the prompt, but later in the thread than the turns that it has left."""
    config = ClusterConfig(llm=LlmSettings(model=COMPATIBLE, history_tokens_max=1_000))
    with StandInModel(default="Fine.") as model:
        async with AppTester(app, config, model=model) as tester:
            for number in range(5):
                await say(tester, "chat", f"{number}: " + "word" * 200)
            await say(tester, "chat", "hi")
            [summary] = [each for each in tester.transcript("a", user="ann") if each.type == "summary"]
            assert last_prompt(tester)[0] == ("thread", f"position {summary.position} of thread 'a'")
            assert {role for role, _ in last_prompt(tester)[:-1]} == {"thread"}
