"""What a handler does with rewinds, titles and search, and what a later message does to its approval."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest
from pydantic import BaseModel

from coordinator.api.v1.thread_pb2 import ThreadMatches
from coordinator.apps.threads.search import PIECE_CHARS
from coordinator.common.model.errors import InvalidArguments, TaskCancelled, TaskFinished
from worker_agent import App, Context
from worker_agent.tasks.owner.threads.search import search_threads
from worker_agent.testing import AppTester

app = App()


@app.task(serial="thread")
async def chat(ctx: Context, message: str) -> str:
    assert ctx.thread
    command, _, text = message.partition(" ")
    if command == "pay":
        answer = await ctx.wait_for("ok", senders="user", prompt=message, outlasts_messages=text == "later")
        return f"paid {text}" if answer else "not paid"
    if command == "stop":
        return f"stopped {await ctx.thread.stop()}"
    if command == "forget":
        await ctx.thread.reset()
        await ctx.thread.set_title(text)
    return "ok"


class Style(BaseModel):
    tone: str = "plain"
    words: int = 100


@app.task(serial="thread")
async def write(message: str, language: str = "en", style: Style | None = None) -> list[Any]:
    return [language, style and style.model_dump(exclude_unset=True)]


@app.task
async def find(ctx: Context, query: str) -> list[str]:
    found = await ctx.threads.search(query, limit=3)
    return [f"{each.title}: {each.excerpt}" for each in found.matches]


@app.task
async def find_in_thread(ctx: Context, thread: str, query: str) -> list[str]:
    found = await ctx.threads.get(thread).search(query)
    return [each.excerpt for each in found.matches]


@pytest.fixture
async def tester() -> AsyncIterator[AppTester]:
    async with AppTester(app) as running:
        yield running


async def post(tester: AppTester, text: str, replaces: int = 0) -> str:
    return await tester.post(chat, text, user="ann", thread="a", replaces=replaces)


def messages(tester: AppTester) -> list[str]:
    return [each.text for each in tester.transcript("a", user="ann", view="visible") if each.type == "user"]


async def test_a_turn_stops_only_the_earlier_ones(tester: AppTester) -> None:
    waiting = await post(tester, "pay later")
    assert await tester.result(await post(tester, "stop")) == "stopped 1"
    with pytest.raises(TaskCancelled):
        await tester.result(waiting)
    assert messages(tester) == ["pay later", "stop"]


async def test_only_the_corrected_payment_can_be_approved(tester: AppTester) -> None:
    lasting = await post(tester, "pay later")
    first = await post(tester, "pay 500")
    second = await post(tester, "pay 50")
    with pytest.raises(TaskFinished):
        await tester.signal(first, "ok", sender="user")
    with pytest.raises(TaskCancelled):
        await tester.result(first)
    for turn, reply in (second, "paid 50"), (lasting, "paid later"):
        await tester.signal(turn, "ok", sender="user")
        assert await tester.result(turn) == reply


async def test_a_test_edits_regenerates_and_resets(tester: AppTester) -> None:
    await post(tester, "one")
    await post(tester, "1", replaces=1)
    await tester.regenerate(chat, 5, user="ann", thread="a")
    assert messages(tester) == ["1"]
    await tester.reset("a", user="ann")
    assert messages(tester) == []


async def test_a_handler_resets_names_and_searches(tester: AppTester, monkeypatch: pytest.MonkeyPatch) -> None:
    """The search goes on through a page without matches."""
    monkeypatch.setattr("worker_agent.tasks.owner.threads.search.WORK_MAX", 300_000)
    await post(tester, "my passport is blue")
    await post(tester, "x" * 300_000)
    await post(tester, "forget Travel")
    assert messages(tester) == ["forget Travel"]
    assert await tester.run(find, {"query": "Passport"}, user="ann") == ["Travel: my passport is blue"]


async def test_a_user_runs_one_search_at_a_time(tester: AppTester, monkeypatch: pytest.MonkeyPatch) -> None:
    """A search pauses within a long message. Another user's search runs meanwhile, but not the user's own."""
    running: list[str] = []
    seen_at_pauses: list[list[str]] = []

    async def pause() -> None:
        seen_at_pauses.append(sorted(running))
        await asyncio.sleep(0)

    async def observed(*arguments: Any, **options: Any) -> ThreadMatches:
        running.append(options["user"])
        page = await search_threads(*arguments, **{**options, "pause": pause})
        running.remove(options["user"])
        return page

    monkeypatch.setattr("worker_agent.tasks.owner.jobs.search_threads", observed)
    pieces = 100
    for user in ("ann", "bob"):
        await tester.post(chat, "x" * pieces * PIECE_CHARS, user=user, thread="a")
    await asyncio.gather(*(tester.run(find, {"query": "tea"}, user=user) for user in ("ann", "ann", "bob")))
    assert max(seen_at_pauses, key=len) == ["ann", "bob"]
    assert len(seen_at_pauses) >= 3 * pieces


async def test_a_thread_searches_only_its_own_messages(tester: AppTester) -> None:
    for thread, text in [("a", "to Oslo"), ("b", "in Oslo"), ("a", "to Rome"), ("a", "from Oslo")]:
        await tester.result(await tester.post(chat, text, user="ann", thread=thread))
    found = await tester.run(find_in_thread, {"thread": "a", "query": "oslo"}, user="ann")
    assert found == ["from Oslo", "to Oslo"]


def last_position(tester: AppTester) -> int:
    return [each.position for each in tester.transcript("a", user="ann") if each.type == "user"][-1]


async def regenerate(tester: AppTester, **arguments: Any) -> Any:
    turn = await tester.regenerate(write, last_position(tester), user="ann", thread="a", arguments=arguments)
    return await tester.result(turn)


async def test_a_regeneration_repeats_the_arguments_that_it_leaves_out(tester: AppTester) -> None:
    await tester.post(write, "hi", user="ann", thread="a", arguments={"language": "de", "style": Style(words=5)})
    assert await regenerate(tester) == ["de", {"words": 5}]
    assert await regenerate(tester, language="fr") == ["fr", {"words": 5}]
    assert await regenerate(tester, style=None) == ["fr", None]


async def test_a_regeneration_takes_no_default_for_an_argument_that_has_expired(tester: AppTester) -> None:
    def expire(turn: str) -> None:
        cluster = tester._cluster
        cluster.driver.apply(cluster.owner.retention.delete, *cluster.find(turn))

    expire(await tester.post(write, "hi", user="ann", thread="a", arguments={"language": "de"}))
    with pytest.raises(InvalidArguments, match=r"\(language\) are no longer stored"):
        await regenerate(tester)
    assert await regenerate(tester, language="de") == ["de", None]

    expire(await tester.post(write, "no arguments", user="ann", thread="a"))
    assert await regenerate(tester) == ["en", None]
