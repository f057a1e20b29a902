"""Channels on `AppTester`, whose clock can jump: polling, expiry and long outages."""

import json
from collections.abc import AsyncIterator
from random import Random
from typing import Any

import pytest

from coordinator.api.v1.dispatch_pb2 import AttemptResult
from coordinator.api.v1.journal_pb2 import TaskRow
from coordinator.api.v1.task_pb2 import ATTEMPT_OUTCOME_OUTAGE, Task, TaskAttempt
from coordinator.common.config.sections.tasks import TaskSettings
from worker_agent import App, Context, File
from worker_agent.channels import Channel, Incoming, Outgoing
from worker_agent.channels.directory import directory_user
from worker_agent.channels.inbound import NO_OPEN_QUESTION, UNLINKED
from worker_agent.channels.inbound.batch import QUIET_S
from worker_agent.tasks.owner import lifecycle
from worker_agent.testing import AppTester

pytestmark = pytest.mark.filterwarnings("error:this task will fail with StaleRead")
DAY_MS = 86_400_000


class Pigeon(Channel):
    """A polled channel, in memory."""

    name = "pigeon"
    answer_code_digits = 20

    def __init__(self) -> None:
        self.sent: list[Outgoing] = []
        app = App()

        @app.task(cross_user=True)
        async def poll(ctx: Context, incoming: Incoming) -> None:
            await self.receive(ctx, incoming)

        @app.task(serial="thread")
        async def chat(ctx: Context, messages: list[dict[str, Any]]) -> str:
            if (text := messages[-1]["content"]) == "ask":
                return str(await ctx.wait_for("ok", senders="user", prompt="ok"))
            if text == "draw":
                await ctx.threads.get("pigeon").say("", [File(b"png", "image/png", "a.png")])
            return json.dumps([each["content"] for each in messages[-3:]]) if text == "history" else str(text)

        app.channel(self, task=chat)
        self.app = app
        self.tester = AppTester(app)

    async def send(self, message: Outgoing) -> None:
        self.sent.append(message)

    async def say(self, text: str, address: str = "loft", **details: str) -> list[str]:
        """Send a message whose id is its text, and return the replies."""
        self.sent.clear()
        await self.tester.run("poll", {"incoming": Incoming(text, address, text, details=details)})
        await self.tester.advance(QUIET_S + 1)
        return [each.text for each in self.sent]

    async def code(self, user: str = "ann") -> str:
        return str((await self.tester.run("channels.pigeon.link", user=user))["code"])

    def directory(self) -> list[Any]:
        return [each for user, state in self.tester.state.items() if user != "ann" for each in state.values()]


@pytest.fixture
async def pigeon() -> AsyncIterator[Pigeon]:
    async with (channel := Pigeon()).tester:
        assert await channel.say(await channel.code()) == ["This address is now linked to ann."]
        yield channel


async def test_a_polled_message_is_one_turn_and_its_details_reach_the_reply(pigeon: Pigeon) -> None:
    """A poll that sees a message again does not repeat its turn."""
    assert await pigeon.say("hi", subject="Tea") == ["hi"]
    assert pigeon.sent[0].details == {"subject": "Tea"}
    assert await pigeon.say("hi") == []


async def test_a_message_from_another_release_is_answered(pigeon: Pigeon) -> None:
    """In a rolling upgrade, a gateway may send fields that this worker's release does not have."""
    photo = {"source": "1", "media_type": "image/png", "width": 640}
    incoming = {"id": "1", "address": "loft", "text": "hello", "is_urgent": True}
    for message in (incoming, incoming | {"id": "2", "media": [photo]}):
        pigeon.sent.clear()
        await pigeon.tester.run("channels.pigeon.route", {"incoming": message}, user=directory_user("loft"))
        await pigeon.tester.advance(QUIET_S + 1)
        assert pigeon.sent


async def test_codes_expire_and_strangers_leave_no_state(pigeon: Pigeon) -> None:
    """Only a linked address keeps an entry in the directory."""
    code = await pigeon.code()
    await pigeon.tester.advance(601)
    for text in (code, "hello"):
        assert await pigeon.say(text, "stranger") == []
    assert [entry["user"] for entry in pigeon.directory()] == ["ann"]
    await pigeon.tester.run("channels.pigeon.unlink", user="ann")
    await pigeon.tester.advance(1)
    assert pigeon.directory() == []


async def test_another_users_code_does_not_move_a_linked_address(pigeon: Pigeon) -> None:
    """Whoever gets Ann to open their link must not read her next message."""
    (refusal,) = await pigeon.say(await pigeon.code("mallory"))
    assert refusal.startswith("This address is already linked to ann, so the code was not used.")
    assert await pigeon.say("private") == ["private"]
    assert await pigeon.tester.run("channels.pigeon.address", user="mallory") is None


async def test_an_address_can_unlink_itself_and_then_use_the_refused_code(pigeon: Pigeon) -> None:
    """It needs a number from a reply, which a forged sender cannot read."""
    code = await pigeon.code("bob")
    await pigeon.say(code)
    (question,) = await pigeon.say("/unlink")
    assert await pigeon.say("/unlink 123456") == [question]
    assert await pigeon.say(question.partition(", send ")[2]) == [UNLINKED]
    assert await pigeon.say("anybody there?") == []
    assert await pigeon.say(code) == ["This address is now linked to bob."]


async def test_an_entry_without_a_link_does_not_keep_its_address(pigeon: Pigeon) -> None:
    """An import can replace the user's state, and leave the directory as it was."""
    del pigeon.tester.state["ann"]["channels/links/pigeon"]
    assert await pigeon.say(await pigeon.code("bob")) == ["This address is now linked to bob."]


async def test_an_answer_needs_the_channels_code(pigeon: Pigeon) -> None:
    """The code has the channel's length, may precede a quotation, and works once."""
    (question,) = await pigeon.say("ask")
    assert len(code := question.rpartition(" ")[2]) == 20
    assert await pigeon.say(f"no {code}\r\n\r\n> {question}") == ["False"]
    assert await pigeon.say(f"yes {code}") == [NO_OPEN_QUESTION]


@pytest.mark.parametrize(
    ("name", "state"), [("channels.pigeon.deliver", lifecycle.WAITING), ("chat", lifecycle.FAILED)]
)
def test_a_delivery_outlasts_an_outage_of_days(name: str, state: int) -> None:
    """Other tasks give up after an hour."""
    task = Task(name=name, state=lifecycle.RUNNING, attempts=[TaskAttempt()], attempts_max=1, outage_unix_ms=1)
    task.has_deadline, task.expires_unix_ms = True, 7 * DAY_MS
    row = TaskRow(task=task, traits=Pigeon().app.handlers[name].definition.traits)
    result = AttemptResult(outcome=ATTEMPT_OUTCOME_OUTAGE)
    lifecycle.end_attempt(
        row, result, 2 * DAY_MS, settings=TaskSettings(), rng=Random(), backs_off=True, was_idle=False
    )
    assert row.task.state == state


async def test_a_model_sees_only_the_name_of_the_assistants_file(pigeon: Pigeon) -> None:
    """Providers refuse an image in an assistant's message."""
    await pigeon.say("draw")
    assert pigeon.sent[0].file == File(b"png", "image/png", "a.png")
    (history,) = await pigeon.say("history")
    assert "[Attached file a.png (image/png)]" in history
