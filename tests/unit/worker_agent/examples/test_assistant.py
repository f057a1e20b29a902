"""The example assistant, in virtual time."""

from collections.abc import AsyncIterator, Iterator
from unittest import mock

import pytest

from worker_agent.examples.assistant import DAY_S, app
from worker_agent.sdk.testing import AppTester

OFFER = {"to": "bob@example.com", "topic": "the offer"}


@pytest.fixture
def sent() -> Iterator[mock.Mock]:
    with mock.patch("smtplib.SMTP") as smtp:
        yield smtp.return_value.__enter__.return_value.send_message


@pytest.fixture
async def tester() -> AsyncIterator[AppTester]:
    async with AppTester(app) as created:
        yield created


def requests(tester: AppTester, user: str = "ann") -> list[str]:
    return [key.removeprefix("drafts/") for key in tester.state[user] if key.startswith("drafts/")]


async def test_a_due_email_is_sent_once_and_only_after_approval(tester: AppTester, sent: mock.Mock) -> None:
    await tester.run("follow_up", {**OFFER, "days": 0.25}, user="ann")
    await tester.advance(DAY_S / 4 - 1)
    assert not requests(tester)
    await tester.advance(1801)
    (request,) = requests(tester)
    await tester.advance(DAY_S / 4)
    assert (requests(tester), tester.waits_for(request), sent.call_count) == ([request], ["approval"], 0)
    await tester.signal(request, "approval", True)
    await tester.advance(3600)
    assert [call.args[0]["To"] for call in sent.call_args_list] == ["bob@example.com"]
    assert tester.state["ann"] == {"history": ["sent: About the offer"]}


@pytest.mark.parametrize("answer", [False, "no"])
async def test_only_true_approves(tester: AppTester, sent: mock.Mock, answer: object) -> None:
    await tester.run("follow_up", OFFER, user="ann")
    (request,) = await tester.run("heartbeat", user="ann")
    await tester.signal(request, "approval", answer)
    assert (await tester.result(request), sent.call_count) == ("declined", 0)


async def test_the_heartbeat_goes_on_beside_an_unanswered_request(tester: AppTester, sent: mock.Mock) -> None:
    for count, topic in enumerate(("the offer", "the invoice"), 1):
        await tester.run("follow_up", {**OFFER, "topic": topic}, user="ann")
        await tester.advance(1800)
        assert len(requests(tester)) == count
    await tester.advance(2 * DAY_S)
    assert tester.state["ann"] == {"history": ["unanswered: About the offer", "unanswered: About the invoice"]}
    assert (list(tester.schedules("ann")), sent.call_count) == (["heartbeat"], 0)
