"""Telegram's poller, when a repeated poll gets other updates than its first attempt."""

from unittest.mock import AsyncMock

import pytest

from worker_agent import App, Context
from worker_agent.channels.common import register_task
from worker_agent.channels.model import Incoming
from worker_agent.channels.telegram import polling
from worker_agent.channels.telegram.updates import Json
from worker_agent.errors import Outage
from worker_agent.testing import AppTester

POLL = "channels.telegram.poll"


def update(number: int) -> Json:
    sender = {"id": 7, "is_bot": False, "first_name": "Ann"}
    chat = {"id": 7, "type": "private"}
    message = {"message_id": number, "date": 0, "from": sender, "chat": chat, "text": str(number)}
    return {"update_id": number, "message": message}


@pytest.mark.parametrize("later", [[2], [1, 2]])
async def test_it_goes_on_whether_or_not_a_failed_confirmation_has_counted(
    later: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(polling, "POLLS_PER_RUN", 1)
    app = App()
    routed: list[str] = []

    async def route(ctx: Context, incoming: Incoming, later: list[Incoming] | None = None) -> None:
        routed.extend(each.text for each in [incoming, *(later or [])])

    register_task(app, route, channel="telegram", action="route")
    bot = AsyncMock()
    bot.call.side_effect = [[update(1)], Outage("no answer"), [update(each) for each in later], []]
    polling.Poller(bot, channel="telegram", bot_id="1", switch_to_webhook=None).install(app)
    async with AppTester(app) as tester:
        with pytest.raises(Outage):
            await tester.run(POLL, user="poller", task_id="poll")
        await tester.run(POLL, user="poller", task_id="poll")
        await tester.advance(1)
    assert routed == ["1", *map(str, later)]  # `receive` drops a repetition.
