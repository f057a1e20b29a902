"""`@app.task(guard=...)`. integration/worker_agent/sdk/integrations/test_refused_messages.py adds models."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from coordinator.api.records import Attachment
from tests.support.waiting import eventually
from worker_agent import App, BlockingContext, Context, File, InvalidRequest, Refuse, TaskFailed
from worker_agent.errors import Released
from worker_agent.testing import AppTester

ANN: dict[str, Any] = {"user": "ann", "thread": "a"}


class Desk:
    """Its guard masks "4111" and refuses "idiot". Its handler returns all that it can read."""

    def __init__(self, **options: Any) -> None:
        self.checked: list[str] = []
        self.is_holding = asyncio.Event()
        self.released = asyncio.Event()
        self.app = App()

        async def chat(ctx: Context, message: str) -> list[str]:
            texts = [message]
            if "take" in message:
                await ctx.step("hold", self.hold)
                texts += [each.arguments["message"] for each in await ctx.take_pending()]
            texts += [each["content"] for each in await ctx.history()]
            if "wait" in message:
                await ctx.step("use", len, texts)
                await ctx.sleep(60)
            return texts

        async def look(ctx: Context) -> str:
            found = [await ctx.threads.search(word) for word in ("card", "4111", "idiot")]
            events = await ctx.threads.get("a").events()
            threads = await ctx.threads.list()
            texts = [each.text for each in events] + [each.title for each in threads.threads]
            return " ".join(texts + [each.title + each.excerpt for page in found for each in page.matches])

        chosen: dict[str, Any] = {"serial": "thread", "guard": self.guard, **options}
        self.app.task(chat, **chosen)
        self.app.task(chat, name="lax", guard=lambda _ctx, message, _attachments: message)
        self.app.task(look)
        self.tester = AppTester(self.app)

    async def hold(self) -> None:
        self.is_holding.set()
        await self.released.wait()

    async def guard(self, ctx: Context, message: str, _attachments: list[Attachment]) -> str:
        self.checked.append(message)
        if "slow" in message:
            await self.hold()
        text = await ctx.step("moderate", moderate, message)
        if "flaky" in message and ctx.attempt == 1:
            raise Released("as a worker does that stops")
        return text

    async def say(self, text: str, **options: Any) -> Any:
        return await self.tester.result(await self.tester.post("chat", text, **ANN, **options))

    async def post_during_hold(self, *texts: str) -> list[str]:
        posts = [asyncio.create_task(self.tester.post("chat", text, **ANN)) for text in texts]
        await self.is_holding.wait()
        await eventually("all are posted", lambda: len(self.tester.transcript("a", user="ann")) == len(texts))
        self.released.set()
        return await asyncio.gather(*posts)


async def moderate(message: str) -> str:
    if "idiot" in message:
        raise Refuse("No.")
    return message.replace("4111", "****")


async def test_only_the_user_sees_what_a_guard_has_masked_or_refused() -> None:
    desk = Desk()
    assert await desk.say("card 4111") == ["card ****", "card ****"]
    assert await desk.say("idiot") == "No."
    read = f"{await desk.say('hello')} {await desk.tester.run('look', user='ann')}"
    assert not any(word in read for word in ("4111", "idiot", "No."))
    shown = [each.text for each in desk.tester.transcript("a", user="ann") if each.text]
    assert shown == ["card 4111", "idiot", "No.", "hello"]
    assert desk.checked == ["card 4111", "idiot", "hello"]


@pytest.mark.parametrize("text", ["card 4111", "idiot"])
async def test_a_regenerated_message_keeps_its_verdict(text: str) -> None:
    desk = Desk()
    result = await desk.say(text)
    for _ in range(2):
        *_, position = (each.position for each in desk.tester.transcript("a", user="ann") if each.type == "user")
        assert await desk.tester.result(await desk.tester.regenerate("chat", position, **ANN)) == result
    assert desk.checked == [text]
    assert text not in await desk.tester.run("look", user="ann")


async def test_the_verdict_of_another_tasks_guard_does_not_count() -> None:
    desk = Desk()
    await desk.tester.post("lax", "idiot", **ANN)
    assert await desk.tester.result(await desk.tester.regenerate("chat", 1, **ANN)) == "No."


async def test_a_plain_guard_sees_the_attachments_of_an_edit() -> None:
    def guard(ctx: BlockingContext, message: str, attachments: list[Attachment]) -> str:
        assert ctx.thread is not None
        if any(b"idiot" in ctx.thread.download(each) for each in attachments):
            ctx.state.append("strikes", message)
            raise Refuse("No.")
        return message

    desk = Desk(guard=guard)
    await desk.say("read this")
    assert await desk.say("read this", replaces=1, attachments=[File(b"idiot", "text/plain")]) == "No."
    assert desk.tester.state["ann"]["strikes"] == ["read this"]


async def test_no_other_task_reads_a_message_while_its_guard_runs() -> None:
    desk = Desk(serial=False)
    slow = asyncio.create_task(desk.say("slow card 4111"))
    await desk.is_holding.wait()
    assert "4111" not in await desk.tester.run("look", user="ann")
    desk.released.set()
    await slow


async def test_a_turn_takes_the_messages_that_pass_and_leaves_the_others() -> None:
    desk = Desk()
    texts = ["take and wait", "idiot", "card 4111"]
    taker, refused, _ = await desk.post_during_hold(*texts)
    assert await desk.tester.result(taker) == ["take and wait", "card ****"] * 2
    assert await desk.tester.result(refused) == "No."
    assert desk.checked == texts
    later = await desk.say("hello")
    assert later[1:3] == ["take and wait", "card ****"]
    assert "idiot" not in later


@pytest.mark.parametrize("texts", [["slow flaky 4111"], ["take", "flaky 4111"]])
async def test_a_guard_that_was_cut_off_runs_again(texts: list[str]) -> None:
    desk = Desk()
    turn, *_ = await desk.post_during_hold(*texts)
    read = await desk.tester.result(turn)
    assert read == [each.replace("4111", "****") for each in texts] * 2


async def test_a_message_that_interrupts_a_guard_loses_neither() -> None:
    desk = Desk(on_busy="interrupt")
    first = asyncio.create_task(desk.say("slow take 4111"))
    await desk.is_holding.wait()
    second = asyncio.create_task(desk.say("take more"))
    await eventually("the second is posted", lambda: len(desk.tester.transcript("a", user="ann")) > 1)
    desk.released.set()
    await asyncio.gather(first, second, return_exceptions=True)
    assert await desk.say("hello") == ["hello", "slow take ****", "take more", "hello"]


@pytest.mark.parametrize("is_added", [False, True])
async def test_a_guard_may_be_added_or_removed_while_a_turn_waits(is_added: bool) -> None:
    desk = Desk(guard=None) if is_added else Desk()
    turn, _ = await desk.post_during_hold("take and wait 4111", "4111")
    desk.app.handlers["chat"].guard = desk.guard if is_added else None
    number = "4111" if is_added else "****"
    assert await desk.tester.result(turn) == [f"take and wait {number}", number] * 2


@pytest.mark.parametrize("returned", [None, False, Refuse("No.")])
async def test_a_guard_that_returns_no_text_passes_nothing(returned: object) -> None:
    desk = Desk(guard=lambda *_: returned)
    with pytest.raises(TaskFailed, match="return the text that models may read, or raise Refuse"):
        await desk.say("idiot")
    assert "idiot" not in await desk.tester.run("look", user="ann")


async def test_a_task_with_a_guard_needs_a_thread() -> None:
    with pytest.raises(InvalidRequest, match=r"has a guard.*thread"):
        await Desk().tester.run("chat", {"message": "idiot"}, user="ann")


@pytest.mark.parametrize("guard", [True, moderate])
def test_a_guard_with_other_parameters_is_refused_at_once(guard: object) -> None:
    with pytest.raises(TypeError, match=r"takes \(ctx, message, attachments\)"):
        Desk(guard=guard)
