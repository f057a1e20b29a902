"""The tools in the guides do what the guides say. The test of all samples cannot show that: its model calls no tool."""

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

import psycopg
import pytest

from coordinator.common.model.errors import InvalidRequest
from tests.support.apps.frameworks.threads import outline
from tests.support.samples import blocks, read_samples
from tests.support.servers.postgres import PostgresServer
from tools.docs.site.pages import DOCS
from worker_agent import Outage, TaskFailed
from worker_agent.testing import AppTester, HttpError, ModelRequest, StandInModel, ToolCall

pytestmark = pytest.mark.full


def file_of(page: str, name: str = "my_agent.py") -> str:
    versions = [each.code for each in read_samples(DOCS / "agents" / page) if each.file == name]
    return versions[-1]


def load(code: str) -> dict[str, Any]:
    names: dict[str, Any] = {"__name__": "my_agent"}
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("OPENAI_API_KEY", "test")
        exec(code, names)
    return names


def echo(request: ModelRequest) -> str:
    """Answer with the end of the prompt, such as a tool's result."""
    return request.parts[-1].text


def texts(request: ModelRequest) -> str:
    return "\n".join(part.text for part in request.parts)


async def say(tester: AppTester, task: str, message: str, user: str = "ann") -> Any:
    return await tester.result(await tester.post(task, message, user=user, thread="a"))


async def approve(tester: AppTester, turn: str) -> Any:
    question = tester.transcript("a", user="ann")[-1]
    assert question.type == "approval"
    await tester.signal(turn, question.signal, True)
    return await tester.result(turn)


@pytest.mark.parametrize("task", ["support", "by_hand"])
async def test_the_next_turn_knows_a_tools_result(task: str) -> None:
    model = StandInModel([ToolCall("order_status", {"order": 7}), "Soon.", texts])
    async with AppTester(load(file_of("models.md"))["app"], model=model) as tester:
        assert await say(tester, task, "Where is it?") == "Soon."
        assert "Order 7 is on its way." in await say(tester, task, "Thanks")


async def test_a_refund_needs_an_approval() -> None:
    model = StandInModel([ToolCall("refund", {"order": 7}), echo])
    async with AppTester(load(file_of("models.md"))["app"], model=model) as tester:
        turn = await tester.post("support", "Refund it", user="ann", thread="a")
        assert await approve(tester, turn) == "Order 7 is refunded."


async def test_a_loop_that_gives_up_says_so() -> None:
    model = StandInModel([ToolCall("order_status", {"order": 7})] * 10)
    async with AppTester(load(file_of("models.md"))["app"], model=model) as tester:
        await say(tester, "by_hand", "Where is it?")
        assert tester.transcript("a", user="ann")[-2].text == "I could not find that out."


async def test_an_order_is_placed_once(postgres: PostgresServer, monkeypatch: pytest.MonkeyPatch) -> None:
    """First the database is unreachable, and then the tool fails after its commit. Nobody else sees the order."""
    schema, code = blocks("agents/memory.md", "Use your database")
    with psycopg.connect(postgres.url) as database:
        database.execute(schema)
    guide = load(code)
    connect = guide["connect"]

    @contextmanager
    def fail_once() -> Iterator[Any]:
        with connect() as database:
            yield database
        guide["connect"] = connect
        raise ConnectionError

    guide["connect"] = fail_once
    listing = ToolCall("list_orders")
    model = StandInModel([ToolCall("place_order", {"item": "tea"}), listing, echo, listing, echo])
    async with AppTester(guide["app"], model=model) as tester:
        monkeypatch.setenv("DATABASE_URL", "postgresql://127.0.0.1:1")
        attempt = partial(tester.run, "shop", {"message": "Tea"}, user="ann", task_id="t")
        with pytest.raises(Outage):
            await attempt()
        monkeypatch.setenv("DATABASE_URL", postgres.url)
        with pytest.raises(ConnectionError):
            await attempt()
        orders: Any = await attempt()
        assert orders.count("tea") == 1
        assert "tea" not in await say(tester, "shop", "My orders?", user="bob")


async def test_a_search_finds_the_users_own_passages() -> None:
    search = ToolCall("search", {"query": "Are cats allowed?"})
    model = StandInModel([search, echo, search, echo, "On the first.", texts])
    text = "\n\n".join([*(f"Clause {number}" for number in range(500)), "Cats are allowed.", "The rent is due."])
    _, code = blocks("agents/memory.md", "Answer from documents")
    async with AppTester(load(code)["app"], model=model) as tester:
        await tester.run("add_document", {"name": "lease", "text": text}, user="ann")
        assert tester.tokens_used["ann"] > 0
        assert (await say(tester, "ask", "Cats?")).startswith("[documents/lease] Cats are allowed.")
        assert await say(tester, "ask", "Cats?", user="bob") == "There are no documents."

        await say(tester, "answer", "When is the rent due?")
        assert "The rent is due." in texts(model.requests[-1])
        later_prompt = await say(tester, "answer", "Are cats allowed?")
        assert "When is the rent due?" in later_prompt
        assert later_prompt.count("Passages that may help") == 1


RESEARCH: list[Any] = [ToolCall("research", {"question": "Oslo?"}), ToolCall("look_up", {"topic": "Oslo"}), "In June."]


async def test_only_a_sub_agents_answer_enters_the_conversation() -> None:
    """That holds even if the model passes on the user's very words."""
    model = StandInModel(["Hello.", *RESEARCH, "Go in June."])
    async with AppTester(load(file_of("children.md"))["app"], model=model) as tester:
        await say(tester, "chat", "I am Ann")
        await say(tester, "chat", "Oslo?")
        shown = outline(tester.transcript("a", user="ann"))
    assert shown[2:] == ["assistant research", "tool In June.", "assistant Go in June.", "end succeeded"]
    assert "I am Ann" not in texts(model.requests[2])
    assert "article" not in texts(model.requests[-1])


async def test_a_retry_continues_inside_the_sub_agent() -> None:
    model = StandInModel([*RESEARCH[:2], HttpError(400, "Broken."), "In June.", echo])
    async with AppTester(load(file_of("children.md"))["app"], model=model) as tester:
        attempt = partial(tester.run, "chat", {"message": "When?"}, user="ann", task_id="t")
        with pytest.raises(Exception, match="Broken"):
            await attempt()
        assert await attempt() == "In June."
    assert "article" in texts(model.requests[3])


async def test_a_sub_agent_asks_for_an_approval() -> None:
    code = file_of("children.md")
    code = code.replace("@researcher.tool_plain\n", "@researcher.tool_plain(requires_approval=True)\n")
    code = code.replace("@assistant.tool_plain\n", "@assistant.tool_plain(durable=False, sequential=True)\n")
    async with AppTester(load(code)["app"], model=StandInModel([*RESEARCH, echo])) as tester:
        turn = await tester.post("chat", "When?", user="ann", thread="a")
        assert await approve(tester, turn) == "In June."


async def test_the_next_turn_knows_a_report_from_the_background() -> None:
    def either(request: ModelRequest) -> str:
        return "In June." if "look_up" in request.tools else "I will tell you."

    model = StandInModel([ToolCall("research_later", {"question": "Oslo?"}), either, either, texts])
    async with AppTester(load(file_of("children.md"))["app"], model=model) as tester:
        assert await say(tester, "chat", "When?") == "I will tell you."
        await tester.advance(0)
        assert (await say(tester, "chat", "Well?")).count("In June.") == 1


async def test_a_graph_sends_only_after_a_yes_and_only_once() -> None:
    failing_print = "\nsent = []\ndef print(text):\n    sent.append(text)\n    raise ConnectionError\n"
    guide = load(file_of("../frameworks/langgraph.md") + failing_print)
    async with AppTester(guide["app"]) as tester:
        denied = await tester.start("chat", {"message": "Send it."}, user="ann")
        with pytest.raises(InvalidRequest, match="still open"):
            await tester.signal(denied, tester.waits_for(denied)[0], "no, wrong address")
        await tester.signal(denied, tester.waits_for(denied)[0], False)
        assert await tester.result(denied) == "Not sent."

        approved = await tester.start("chat", {"message": "Send it."}, user="ann", task_id="t")
        await tester.signal(approved, tester.waits_for(approved)[0], True)
        with pytest.raises(TaskFailed, match="ConnectionError"):
            await tester.result(approved)
        with pytest.raises(ConnectionError):
            await tester.run("chat", {"message": "Send it."}, user="ann", task_id="t")
    assert len(guide["sent"]) == 1


async def test_a_graph_takes_the_next_message_as_its_answer() -> None:
    """An edit answers the same question again, and a reset drops an open one."""
    async with AppTester(load(file_of("../frameworks/langgraph.md"))["app"]) as tester:
        assert await say(tester, "track", "Where is it?") == "Order number?"
        assert await say(tester, "track", "7") == "Order 7 is on its way."
        events = [each for each in tester.transcript("a", user="ann") if each.text]
        assert [each.text for each in events] == ["Where is it?", "Order number?", "7", "Order 7 is on its way."]
        edit = await tester.post("track", "8", user="ann", thread="a", replaces=events[2].position)
        assert await tester.result(edit) == "Order 8 is on its way."
        assert await say(tester, "track", "And the other?") == "Order number?"
        await tester.reset("a", user="ann")
        assert await say(tester, "track", "Hello") == "Order number?"


async def test_a_reminder_comes_once() -> None:
    async with AppTester(load(file_of("schedules.md"))["app"]) as tester:
        await tester.run("remind", {"text": "Go!", "delay_s": 60}, user="ann")
        await tester.advance(3600)
        assert [each.text for each in tester.transcript("main", user="ann")].count("Go!") == 1


async def test_the_tutorials_facts_reach_only_their_users_prompts() -> None:
    async with AppTester(load(file_of("../tutorial.md"))["app"], model=StandInModel(default=texts)) as tester:
        await tester.post("chat", "remember I like opera", user="ann", thread="other")
        assert "I like opera" in await say(tester, "chat", "Hi")
        assert "I like opera" not in await say(tester, "chat", "Hi", user="bob")


class SlowBank:
    """Takes the money, and then times out."""

    def __init__(self) -> None:
        self.payments: list[str] = []

    def pay(self, seat: str) -> None:
        self.payments.append(seat)
        raise TimeoutError("no response")


async def test_the_tutorial_does_not_repeat_a_payment_that_raises() -> None:
    bank = SlowBank()
    page = load(file_of("../tutorial.md"))
    page["pay"] = bank.pay
    async with AppTester(page["app"]) as tester:
        turn = await tester.post("chat", "book 12A", user="ann", thread="a")
        with pytest.raises(TaskFailed):
            await approve(tester, turn)
    assert bank.payments == ["12A"]
