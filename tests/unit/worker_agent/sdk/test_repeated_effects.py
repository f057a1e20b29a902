"""A turn does not repeat an effect because its own child, or the message that interrupted it, has changed the state."""

from __future__ import annotations

import asyncio
import itertools
from typing import Any

import pytest

from coordinator.common.model.errors import InvalidArguments
from worker_agent import App, Context, Step, Throttled
from worker_agent.errors import StaleRead
from worker_agent.testing import AppTester


class Assistant:
    """An app with a model that words each draft differently, and a child that sends it."""

    def __init__(self) -> None:
        self.app, self.sent, self._drafts = App(), list[str](), itertools.count(1)
        self._replying = asyncio.Event()

        @self.app.task
        async def mail(ctx: Context, draft: str) -> None:
            await ctx.step("send", self.send, draft)
            await ctx.state.append("history", "sent")
            await ctx.state.put("count", await ctx.state.get("count", 0) + 1)

    async def plan(self, inputs: Any) -> str:
        return f"draft {next(self._drafts)}"

    async def send(self, draft: str) -> None:
        self.sent.append(draft)

    async def reply(self) -> None:
        """Block the first time."""
        if not self._replying.is_set():
            self._replying.set()
            await asyncio.Event().wait()

    async def interrupt(self, tester: AppTester) -> None:
        """Send a message while the turn replies."""
        await self._replying.wait()
        tester.send("chat", {"text": "thanks"}, user="ann", on_busy="interrupt")


@pytest.mark.parametrize("error", [ConnectionError(), Throttled(1)])
async def test_a_retry_finds_the_child_that_changed_the_history(error: BaseException) -> None:
    """What it first reads after the child is current."""
    assistant = Assistant()

    @assistant.app.task(serial=True)
    async def chat(ctx: Context) -> Any:
        await ctx.call("mail", {"draft": await ctx.step("plan", assistant.plan, await ctx.state.tail("history", 9))})
        if not (mood := await ctx.state.get("mood")):
            raise error
        return mood

    tester = AppTester(assistant.app)
    with pytest.raises(type(error)):
        await tester.run("chat", user="ann", task_id="turn")
    tester.state["ann"]["mood"] = "good"
    assert (await tester.run("chat", user="ann", task_id="turn"), assistant.sent) == ("good", ["draft 1"])


async def test_a_conflict_with_a_child_loses_no_write_and_keeps_the_child() -> None:
    assistant = Assistant()

    @assistant.app.task(serial=True)
    async def chat(ctx: Context) -> None:
        count = await ctx.state.get("count", 0)
        await ctx.call("mail", {"draft": await ctx.step("plan", assistant.plan, await ctx.state.tail("history", 9))})
        await ctx.state.put("count", count + 10)

    tester = AppTester(assistant.app)
    with pytest.raises(StaleRead, match="'count'"):
        await tester.run("chat", user="ann")
    assert (tester.state["ann"]["count"], assistant.sent) == (1, ["draft 1"])


@pytest.mark.parametrize("serial", [True, False])
async def test_a_child_that_changes_its_own_arguments_fails_the_parent(serial: bool) -> None:
    """Every run would start another child."""
    assistant = Assistant()

    @assistant.app.task(serial=serial)
    async def chat(ctx: Context) -> None:
        count = await ctx.state.get("count", 0)
        await ctx.call("mail", {"draft": str(count)})
        await ctx.state.put("count", count + 10)

    with pytest.raises(StaleRead, match="'count'"):
        await AppTester(assistant.app).run("chat", user="ann")
    assert len(assistant.sent) == 1


@pytest.mark.parametrize("takes", [False, True])
async def test_an_interrupted_turn_keeps_its_plan_and_then_sees_the_new_state(takes: bool) -> None:
    """It does not start again with the message, even if it could take it."""
    assistant = Assistant()

    @assistant.app.task(serial=True)
    async def chat(ctx: Context, text: str) -> Any:
        texts = [text, *(each.arguments["text"] for each in (await ctx.take_pending() if takes else ()))]
        if text == "write":
            draft = await ctx.step("plan", assistant.plan, [await ctx.state.tail("history", 9), texts])
            await ctx.step("send", assistant.send, draft)
            await ctx.step(Step("reply", retries=1), assistant.reply)
        await ctx.state.append("history", text)
        return await ctx.state.tail("history", 10)

    tester = AppTester(assistant.app)
    turn = asyncio.create_task(tester.run("chat", {"text": "write"}, user="ann"))
    await assistant.interrupt(tester)
    assert (await turn, assistant.sent) == (["thanks", "write"], ["draft 1"])


async def test_one_approval_is_not_used_twice_after_a_conflict() -> None:
    """Both turns replace the same value, on which the plan rests."""
    assistant = Assistant()

    @assistant.app.task(serial=True)
    async def chat(ctx: Context, text: str) -> None:
        is_approved = text == "pay" and await ctx.wait_for("approval")
        history = await ctx.state.get("history", [])
        if is_approved:
            await ctx.step("send", assistant.send, await ctx.step("plan", assistant.plan, history))
            await ctx.step(Step("reply", retries=1), assistant.reply)
        await ctx.state.put("history", [*history, text])

    tester = AppTester(assistant.app)
    task_id = await tester.start("chat", {"text": "pay"}, user="ann")
    await asyncio.gather(tester.signal(task_id, "approval"), assistant.interrupt(tester))
    with pytest.raises(Exception, match=StaleRead.__name__):
        await tester.result(task_id)
    assert assistant.sent == ["draft 1"]


async def test_wrong_arguments_of_a_child_are_refused_at_submission() -> None:
    """As in a cluster."""
    assistant = Assistant()

    @assistant.app.task
    async def chat(ctx: Context) -> None:
        await ctx.submit("mail", {"daft": "hi"})

    with pytest.raises(InvalidArguments, match="daft"):
        await AppTester(assistant.app).run("chat", user="ann")


def test_a_parameter_cannot_take_both_bytes_and_text() -> None:
    """Text that happens to be valid base64 would arrive as bytes."""

    def chat(parts: list[bytes | str | None]) -> None: ...

    with pytest.raises(TypeError, match="both bytes and str"):
        App().task(chat)
