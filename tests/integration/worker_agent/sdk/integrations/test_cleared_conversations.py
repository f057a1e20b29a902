"""What an app has deleted from a thread's conversation reaches no model again, not even through a summary."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from tests.integration.worker_agent.sdk.integrations.test_long_threads import TURNS, Chat, each_framework
from worker_agent import Context
from worker_agent.common.conversation.history import SUMMARY_OPENING
from worker_agent.integrations.langgraph import Checkpointer
from worker_agent.integrations.openai_agents import StateSession
from worker_agent.integrations.pydantic_ai import History
from worker_agent.testing import ModelRequest, StandInModel

SECRET = "swordfish"


def answer(request: ModelRequest) -> str:
    """Write summaries that keep the secret."""
    if not request.prompt.startswith("<notes>"):
        return "Fine."
    return f"The password is {SECRET}." if SECRET in request.prompt else "Nothing of note."


def clearing_turn(framework: str, *, is_main: bool = True) -> Callable[[Context, str], Any]:
    agent_turn = TURNS[framework]()

    async def turn(ctx: Context, message: str) -> None:
        key = "history" if is_main else "scratch"
        if message != "forget":
            await agent_turn(ctx, message)
        elif framework == "pydantic_ai":
            await History(ctx, key).clear()
        elif framework == "openai_agents":
            await StateSession(ctx, key).clear_session()
        else:
            await Checkpointer().adelete_thread("a" if is_main else "scratch")

    return turn


@each_framework
async def test_neither_an_old_summary_nor_a_new_one_has_it(framework: str) -> None:
    async with Chat(partial(clearing_turn, framework), StandInModel(default=answer), tokens_max=600) as chat:
        await chat.say(f"My password is {SECRET}")
        await chat.talk(4, tokens=350)
        assert SECRET in chat.texts[0]
        await chat.say(f"Again: {SECRET}")
        await chat.say("forget")
        chat.model.requests.clear()

        await chat.say("hi")
        assert [each for each in chat.texts if each != "forget"] == ["hi"]
        await chat.talk(4, tokens=350)
        assert chat.texts[0].startswith(SUMMARY_OPENING)
        assert not any(SECRET in str(each.body) for each in chat.model.requests)
        assert SECRET in chat.transcript("a", user="ann", view="visible")[0].text


@each_framework
async def test_a_conversation_can_be_cleared_before_it_has_begun(framework: str) -> None:
    async with Chat(partial(clearing_turn, framework)) as chat:
        for text in "forget", "forget", "one", "two":
            await chat.say(text)
        assert chat.texts[-3:] == ["one", "Fine.", "two"]


@each_framework
async def test_clearing_another_conversation_leaves_the_main_one(framework: str) -> None:
    async with Chat(partial(clearing_turn, framework, is_main=False)) as chat:
        for text in SECRET, "forget", "hi":
            await chat.say(text)
        assert chat.texts[0] == SECRET
