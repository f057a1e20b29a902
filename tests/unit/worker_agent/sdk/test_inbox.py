"""Taking messages, interruptions and cancelled children, through AppTester."""

from __future__ import annotations

import asyncio
import threading
from datetime import date
from typing import Annotated, Any

import pytest
from pydantic import AfterValidator

from coordinator.common.model.errors import InvalidRequest, TaskCancelled, TaskFailed, WaitCycle
from coordinator.fleet.tasks.model import INTERRUPTIONS_MAX, TAKEN_MAX
from worker_agent import App, BlockingContext, Context, PermanentError, Step
from worker_agent.testing import AppTester


def not_bad(text: str) -> str:
    if text == "bad":
        raise ValueError("it is bad")
    return text


class Chat:
    """An app whose model answers when the test lets it."""

    def __init__(self, takes: bool = True, **options: Any) -> None:
        self.calls: asyncio.Queue[str] = asyncio.Queue()
        self.may_answer = asyncio.Event()
        self.charged: list[str] = []
        self.failing = ""
        app = App()

        async def charge(text: str) -> None:
            self.charged.append(text)

        async def ask(texts: str) -> str:
            self.calls.put_nowait(texts)
            await self.may_answer.wait()
            return texts

        @app.task(serial=True, **options)
        async def chat(ctx: Context, text: Annotated[str, AfterValidator(not_bad)]) -> str:
            await ctx.step(Step("charge", inputs=[]), charge, text)
            texts = [text, *(each.arguments["text"] for each in (await ctx.take_pending() if takes else ()))]
            if text == self.failing:
                raise ConnectionError("".join(texts))
            reply = await ctx.step(Step("ask", inputs=[], retries=1), ask, "".join(texts))
            await ctx.state.put("history", [*await ctx.state.get("history", []), reply])
            return reply

        self.tester = AppTester(app)

    def send(self, text: str, user: str = "ann", on_busy: str = "") -> str:
        return self.tester.send("chat", {"text": text}, user=user, on_busy=on_busy)

    def start(self, text: str) -> asyncio.Task[Any]:
        return asyncio.create_task(self.tester.run("chat", {"text": text}, user="ann", task_id=text))


async def test_a_turn_answers_its_users_queued_messages_once() -> None:
    """Another user's message stays, and so does one whose arguments the handler would refuse."""
    chat = Chat()
    chat.may_answer.set()
    ids = [chat.send("a"), chat.send("b"), chat.send("x", user="bob"), chat.send("c")]
    bad = chat.send("bad")
    assert [await chat.tester.result(each) for each in ids] == ["abc", "abc", "x", "abc"]
    with pytest.raises(TaskFailed, match="it is bad"):
        await chat.tester.result(bad)
    assert chat.tester.state["ann"]["history"] == ["abc"]


async def test_a_failed_turn_gives_its_messages_back() -> None:
    """The redrive of the dead letter goes on without them."""
    chat = Chat()
    chat.may_answer.set()
    chat.failing = "a"
    turn = chat.start("a")
    await asyncio.sleep(0)
    message = chat.send("b")
    with pytest.raises(ConnectionError, match="ab"):
        await turn
    assert await chat.tester.result(message) == "b"
    chat.failing = ""
    await chat.start("a")
    assert chat.tester.state["ann"]["history"] == ["b", "a"]


async def test_serial_tasks_run_in_order_and_a_cycle_among_them_fails() -> None:
    """A turn cannot await a serial child of its own user."""
    app, events = App(), list[str]()

    @app.task(serial=True)
    async def turn(ctx: Context, name: str) -> None:
        events.append(name)
        await asyncio.sleep(0.01 if name == "a" else 0)
        if name == "parent":
            await ctx.call("turn", {"name": "child"})
        events.append(name)

    async with AppTester(app) as tester:
        await asyncio.gather(*(tester.run("turn", {"name": name}, user="ann") for name in "ab"))
        assert events == list("aabb")
        with pytest.raises(WaitCycle):
            await tester.run("turn", {"name": "parent"}, user="ann")


async def test_one_commit_takes_a_limited_number() -> None:
    """The rest form the next turn."""
    chat = Chat()
    chat.may_answer.set()
    ids = [chat.send("m") for _ in range(TAKEN_MAX + 3)]
    assert len(await chat.tester.result(ids[0])) == TAKEN_MAX + 1
    assert await chat.tester.result(ids[-2]) == "mm"


async def test_an_interrupted_turn_starts_again_with_the_new_message() -> None:
    """Its finished steps are not repeated, and after the limit it runs to its end."""
    chat = Chat(on_busy="interrupt")
    turn, texts = chat.start("a"), "abcdefghij"[: INTERRUPTIONS_MAX + 1]
    ids = []
    for count, text in enumerate([*texts[1:], "z"], 1):
        assert await chat.calls.get() == texts[:count]
        ids.append(chat.send(text))
    chat.may_answer.set()
    assert await turn == texts
    assert [await chat.tester.result(each) for each in ids] == [texts] * INTERRUPTIONS_MAX + ["z"]
    assert chat.charged == ["a", "z"]


async def test_an_interrupted_turn_that_takes_nothing_continues_after_the_new_message() -> None:
    """The submission overrides the definition."""
    chat = Chat(takes=False)
    turn = chat.start("a")
    assert await chat.calls.get() == "a"
    chat.send("b", on_busy="interrupt")
    assert await chat.calls.get() == "b"
    chat.may_answer.set()
    assert await turn == "a"
    assert (chat.tester.state["ann"]["history"], chat.charged) == (["b", "a"], ["a", "b"])


async def test_an_interruption_lets_a_plain_step_finish() -> None:
    """Its thread cannot be stopped, so abandoning it would repeat its effect. Arguments come converted."""
    app, started, may_finish, effects = App(), threading.Event(), threading.Event(), list[str]()

    def send_email(to: str) -> None:
        started.set()
        may_finish.wait()
        effects.append("sent")

    @app.task(serial=True, on_busy="interrupt")
    def plan(ctx: BlockingContext, day: date = date(2030, 1, 1)) -> list[int]:
        ctx.step(Step("send", inputs=[]), send_email, ctx.user)
        days = [day, *(each.arguments["day"] for each in ctx.take_pending())]
        return [each.day for each in days]

    tester = AppTester(app)
    turn = asyncio.create_task(tester.run("plan", user="ann"))
    await asyncio.to_thread(started.wait)
    tester.send("plan", {"day": "2030-01-02"}, user="ann")
    may_finish.set()
    assert (await turn, effects) == ([1, 2], ["sent"])


@pytest.mark.parametrize("step", [Step("send", inputs=[]), Step("send", inputs=[], at_most_once=True, timeout_s=60)])
async def test_an_interruption_lets_an_async_step_finish(step: Step) -> None:
    """The message goes first once the step has its record, also if that step has another one inside."""
    app = App()
    events = []
    has_sent = asyncio.Event()

    async def send_mail(ctx: Context) -> None:
        events.append("sent")
        has_sent.set()
        await asyncio.sleep(0.1)
        await ctx.step("log", asyncio.sleep, 0.1)

    @app.task(serial=True, on_busy="interrupt")
    async def chat(ctx: Context, text: str) -> None:
        if text == "write":
            await ctx.step(step, send_mail, ctx)
            await ctx.emit("done")
        events.append(text)

    tester = AppTester(app, replay=False)
    turn = tester.send("chat", {"text": "write"}, user="ann")
    await has_sent.wait()
    tester.send("chat", {"text": "thanks"}, user="ann")
    await tester.result(turn)
    assert events == ["sent", "thanks", "write"]


async def test_a_finished_closure_does_not_answer_a_message_that_it_has_not_seen() -> None:
    """A restart would replay its result, so the turn steps aside instead."""
    app, speaking, may_finish = App(), asyncio.Queue[str](), asyncio.Event()

    @app.task(serial=True, on_busy="interrupt")
    async def chat(ctx: Context, text: str) -> str:
        texts = text + "".join(each.arguments["text"] for each in await ctx.take_pending())
        reply = await ctx.step(Step("ask", inputs=[texts]), lambda: texts.upper())
        speaking.put_nowait(reply)
        await may_finish.wait()
        return reply

    tester = AppTester(app)
    turn = asyncio.create_task(tester.run("chat", {"text": "a"}, user="ann"))
    await speaking.get()
    message = tester.send("chat", {"text": "b"}, user="ann")
    await speaking.get()
    may_finish.set()
    assert (await turn, await tester.result(message)) == ("A", "B")


@pytest.mark.parametrize("approves", [True, False])
async def test_messages_stay_taken_after_a_commit_point(approves: bool) -> None:
    """The replay after the wait sees them again. One that arrives during the wait does not wait for it."""
    app = App()

    @app.task(serial=True, on_busy="interrupt")
    async def chat(ctx: Context, text: str) -> str:
        texts = text + "".join(each.arguments["text"] for each in await ctx.take_pending())
        await ctx.state.put("history", [*await ctx.state.get("history", []), texts])
        if text == "a" and not await ctx.wait_for("approval", timeout_s=3600):
            raise PermanentError("refused")
        return texts + "".join(each.arguments["text"] for each in await ctx.take_pending())

    tester = AppTester(app)
    _, early = (tester.send("chat", {"text": text}, user="ann") for text in "ab")
    await tester.advance(0)
    assert await tester.result(tester.send("chat", {"text": "c"}, user="ann")) == "c"
    signal = asyncio.create_task(tester.signal(early, "approval", approves))
    await asyncio.sleep(0)
    late = tester.send("chat", {"text": "d"}, user="ann", on_busy="queue")
    await signal
    if approves:
        assert [await tester.result(each) for each in (early, late)] == ["abd", "abd"]
    else:
        with pytest.raises(TaskFailed, match="refused"):
            await tester.result(early)
    assert tester.state["ann"]["history"] == ["ab", "c", *([] if approves else ["d"])]


async def test_misuse_is_refused() -> None:
    """Each error says what to change."""
    app = App()

    @app.task
    async def parallel(ctx: Context) -> None:
        await ctx.take_pending()

    @app.task(serial=True)
    async def nested(ctx: Context) -> None:
        await ctx.step("outer", ctx.take_pending)

    tester = AppTester(app)
    for name, advice in (("parallel", "serial=True"), ("nested", "call it outside")):
        with pytest.raises(InvalidRequest, match=advice):
            await tester.run(name, user="ann")
    with pytest.raises(InvalidRequest, match="queue or interrupt"):
        tester.send("nested", user="ann", on_busy="drop")
    with pytest.raises(ValueError, match="serial=True"):
        app.task(name="other", on_busy="interrupt")(parallel)


async def test_cancelling_a_parent_cancels_its_descendants_except_detached_ones() -> None:
    """That includes the child of a child that has already succeeded."""
    app, waiting, ids = App(), asyncio.Event(), dict[str, str]()

    @app.task
    async def leaf(ctx: Context) -> str:
        await ctx.sleep(60)
        return "ran"

    @app.task
    async def middle(ctx: Context) -> str:
        return await ctx.submit("leaf")

    @app.task
    async def parent(ctx: Context) -> None:
        ids.update(grandchild=await ctx.call("middle"), child=await ctx.submit("leaf"))
        ids.update(detached=await ctx.submit("leaf", detached=True))
        waiting.set()
        await asyncio.Future()

    tester = AppTester(app)
    running = asyncio.create_task(tester.run("parent", task_id="p"))
    await waiting.wait()
    tester.cancel("p")
    for outcome in (running, tester.result(ids["child"]), tester.result(ids["grandchild"])):
        with pytest.raises(TaskCancelled):
            await outcome
    assert await tester.result(ids["detached"]) == "ran"


async def test_a_plain_handler_is_interrupted_at_its_next_call() -> None:
    """Its thread cannot be cancelled."""
    app, started = App(), threading.Event()

    @app.task(serial=True, on_busy="interrupt")
    def chat(ctx: BlockingContext, text: str) -> str:
        texts = text + "".join(each.arguments["text"] for each in ctx.take_pending())
        while len(texts) < 2:
            ctx.emit("thinking")
            started.set()
        return texts

    async with AppTester(app) as tester:
        turn = tester.send("chat", {"text": "a"}, user="ann")
        await asyncio.to_thread(started.wait)
        message = tester.send("chat", {"text": "b"}, user="ann")
        assert [await tester.result(each) for each in (turn, message)] == ["ab", "ab"]


async def test_a_cancelled_message_does_not_return_from_a_cancelled_turn() -> None:
    """The message behind it does."""
    chat = Chat()
    turn, cancelled, kept = map(chat.send, "abc")
    assert await chat.calls.get() == "abc"
    for each in (cancelled, turn):
        chat.tester.cancel(each)
    for each in (cancelled, turn):
        with pytest.raises(TaskCancelled):
            await chat.tester.result(each)
    chat.may_answer.set()
    assert (await chat.tester.result(kept), chat.tester.state["ann"]["history"]) == ("c", ["c"])


async def test_messages_stay_taken_through_two_waits_and_share_a_cancellation() -> None:
    """The waiting turn holds up nobody, gets their signals, and cancels its child although it is suspended."""
    app = App()

    @app.task
    async def leaf(ctx: Context) -> None:
        await ctx.sleep(600)

    @app.task(serial=True)
    async def chat(ctx: Context, text: str) -> str:
        texts = text + "".join(each.arguments["text"] for each in await ctx.take_pending())
        await ctx.state.append("history", texts)
        if text == "a":
            await ctx.submit(leaf)
            for name in ("first", "second"):
                await ctx.wait_for(name, timeout_s=600)
        return texts

    async with AppTester(app) as tester:
        taker, taken = (tester.send(chat, {"text": text}, user="ann") for text in "ab")
        await tester.advance(0)
        assert await tester.run(chat, {"text": "c"}, user="ann") == "c"
        await tester.signal(taken, "first")
        assert tester.waits_for(taker) == ["second"]
        assert await tester.run(chat, {"text": "d"}, user="ann") == "d"
        tester.cancel(taker)
        (child,) = tester.children
        for each in (taker, taken, child):
            with pytest.raises(TaskCancelled):
                await tester.result(each)
        assert tester.state["ann"]["history"] == ["ab", "c", "d"]
