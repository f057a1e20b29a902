"""The agents of all three frameworks use the tools of the user's page."""

from __future__ import annotations

import pytest

from tests.support.apps.frameworks.pages import app
from tests.support.apps.frameworks.threads import FRAMEWORKS, outline
from worker_agent.tasks.gateway.front_ends import pages
from worker_agent.testing import AppTester, StandInModel, ToolCall

COLOR = {"type": "object", "properties": {"color": {"type": "string"}}}
PAGE = pages.page_argument(context=[], state=None, tools=[pages.tool_definition("paint", "Paint the page", COLOR)])
each_task = pytest.mark.parametrize("task", [f"{framework}.page" for framework in FRAMEWORKS])


@each_task
async def test_a_call_waits_for_the_pages_result(task: str) -> None:
    """The turn is replayed after the wait. The next message comes from no page."""
    model = StandInModel([ToolCall("paint", {"color": "red"})], default="Done.")
    async with AppTester(app, model=model) as tester:
        turn = await tester.post(task, "paint it", user="ann", thread="a", arguments={"front_end": PAGE})
        await tester.advance(86_400)
        asked = tester.transcript("a", user="ann")[-1]
        assert asked.is_front_end_call
        assert "red" in asked.tool_calls[0].arguments
        await tester.signal(turn, asked.signal, "painted", sender="user")
        assert await tester.result(turn) == "Done."
        assert outline(tester.transcript("a", user="ann")) == [
            "assistant paint",
            "approval paint",
            'answer "painted"',
            "tool painted",
            "assistant Done.",
            "end succeeded",
        ]

        await tester.result(await tester.post(task, "thanks", user="ann", thread="a"))
        assert not model.requests[-1].tools
        assert "painted" in [each.text for each in model.requests[-1].parts]


@each_task
async def test_a_later_message_ends_the_wait(task: str) -> None:
    model = StandInModel([ToolCall("paint", {"color": "red"})], default="Done.")
    async with AppTester(app, model=model) as tester:
        for text in "paint it", "never mind":
            turn = await tester.post(task, text, user="ann", thread="a", arguments={"front_end": PAGE})
        assert await tester.result(turn) == "Done."
        assert not model.refusals
