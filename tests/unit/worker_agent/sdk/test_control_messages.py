"""A typed stop, and a bare yes or no, which a thread answers itself."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest

from coordinator.apps.threads import model
from coordinator.apps.threads.controls import ANSWER_NEEDS_BUTTON, NOTHING_TO_STOP, STOPPED
from coordinator.common.model.errors import QueueFull, TaskCancelled
from worker_agent import App, Context
from worker_agent.testing import AppTester

app = App()


@app.task(serial="thread")
async def chat(ctx: Context, message: str) -> str:
    assert ctx.thread
    if message == "work":
        await ctx.sleep(60)
    if message.startswith("pay"):
        answer = await ctx.wait_for("ok", senders="user", prompt="Pay?", outlasts_messages=message == "pay later")
        return f"paid: {answer}"
    if message == "history":
        return " | ".join(each["content"] for each in await ctx.thread.history())
    return f"echo {message}"


@pytest.fixture
async def tester() -> AsyncIterator[AppTester]:
    async with AppTester(app) as running:
        yield running


async def post(tester: AppTester, text: str, *, thread: str = "a", replaces: int = 0) -> str:
    return await tester.post(chat, text, user="ann", thread=thread, replaces=replaces)


async def reply(tester: AppTester, text: str) -> object:
    return await tester.result(await post(tester, text))


@pytest.mark.parametrize("word", ["stop", "/stop", " STOP!! ", "Stop.\n"])
async def test_stop_cancels_every_turn_of_its_thread(tester: AppTester, word: str) -> None:
    turns = [await post(tester, "work"), await post(tester, "pay")]
    elsewhere = await post(tester, "work", thread="b")
    assert await reply(tester, word) == STOPPED
    await tester.advance(61)
    for turn in turns:
        with pytest.raises(TaskCancelled):
            await tester.result(turn)
    assert await tester.result(elsewhere) == "echo work"


async def test_other_messages_reach_the_handler(tester: AppTester) -> None:
    assert await reply(tester, "/stop") == NOTHING_TO_STOP
    await post(tester, "pay later")
    for text in ("stop", "yes"):
        assert await reply(tester, text) == f"echo {text}"
    for text in ("stop the music", "/stopwatch", "yes, but 50"):
        await post(tester, "pay")
        assert await reply(tester, text) == f"echo {text}"


async def test_a_full_thread_can_be_stopped(tester: AppTester, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(model, "OPEN_TURNS_MAX", 1)
    await post(tester, "work")
    with pytest.raises(QueueFull):
        await post(tester, "hello")
    assert await reply(tester, "stop") == STOPPED


@pytest.mark.parametrize("word", ["yes", "No.", "OK", "Yes, send it!", "approve"])
async def test_a_bare_answer_neither_answers_nor_withdraws(tester: AppTester, word: str) -> None:
    """Nor does it when it is posted again in its own place, and no model reads it."""
    asking = await post(tester, "pay")
    assert await reply(tester, word) == ANSWER_NEEDS_BUTTON
    assert await tester.result(await post(tester, word, replaces=3)) == ANSWER_NEEDS_BUTTON
    await tester.signal(asking, "ok", False, sender="user")
    assert await tester.result(asking) == "paid: False"
    assert await reply(tester, "history") == "pay | paid: False | history"
