"""An edit or a regeneration on the chat page hides nothing that the tutorial's agent has done."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from playwright.async_api import Page, expect

from coordinator.apps.threads.formatting import event_text
from tests.support.accessibility import serious_faults
from tests.support.chat_page import button, replies, send, sign_in, start_edit, talk
from tests.support.samples import block
from tests.support.threads import Chats, chat_cluster

pytestmark = [pytest.mark.full, pytest.mark.asyncio(loop_scope="module")]
PAID = ["Approved: Pay $40 for seat 5R?", "Steps that ran: Pay"]


@pytest.fixture(scope="module")
def chats(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Chats]:
    directory = tmp_path_factory.mktemp("effects")
    (directory / "my_agent.py").write_text(block("tutorial.md", "3. Ask before paying"))
    with chat_cluster(directory, "my_agent:app", workers=1) as running:
        yield running


async def book(page: Page) -> None:
    await send(page, "book 5R")
    await button(page, "Approve").click()
    await expect(button(page, "Regenerate")).to_be_visible()


async def test_regenerating_a_payment_asks_and_leaves_a_note(page: Page, chats: Chats) -> None:
    """The note survives a denial and a reload, opens the booking, and is in the terminal's transcript too."""
    user = await sign_in(page, chats.user(["chat"]))
    await book(page)
    await button(page, "Regenerate").click()
    await expect(page.get_by_role("dialog").locator("p")).to_contain_text(PAID)
    assert await serious_faults(page) == []
    await page.keyboard.press("Escape")
    await expect(button(page, "Regenerate")).to_be_focused()
    assert "rewind" not in [each.type for each in user.events("main")]

    await button(page, "Regenerate").click()
    await button(page, "Run again").click()
    await button(page, "Deny").click()
    await expect(replies(page)).to_have_text(["Not booked."])
    await page.reload()
    await expect(page.get_by_role("note").locator("p")).to_contain_text(["was not undone", *PAID])
    await page.get_by_text("Show that version").click()
    await expect(page.get_by_role("note")).to_contain_text("Booked seat 5R.")
    assert await serious_faults(page) == []

    [rewind] = [each for each in user.events("main") if each.type == "rewind"]
    assert event_text(rewind).splitlines()[1:] == [
        "rewind: not undone, approved: Pay $40 for seat 5R?",
        "rewind: not undone, these steps had run: pay",
    ]


async def test_an_edit_of_an_earlier_message_shows_both_payments(page: Page, chats: Chats) -> None:
    """The second was made by a regeneration, whose note the edit replaces."""
    await sign_in(page, chats.user(["chat"]))
    await talk(page, "recall")
    await book(page)
    await button(page, "Regenerate").click()
    await button(page, "Run again").click()
    await button(page, "Approve").click()
    await expect(button(page, "Regenerate")).to_be_visible()
    await start_edit(page, "remember tea")
    await button(page, "Save").click()
    await button(page, "Replace").click()
    await expect(replies(page)).to_have_text(["I know: tea"])
    await expect(page.get_by_role("note").get_by_text(PAID[0])).to_have_count(2)


async def test_a_turn_that_has_not_acted_is_regenerated_at_once(page: Page, chats: Chats) -> None:
    """Neither a model's reply nor a denial is worth a question or a note."""
    await sign_in(page, chats.user(["chat"]))
    await talk(page, "hello")
    await start_edit(page, "book 5R")
    await button(page, "Save").click()
    await button(page, "Deny").click()
    await button(page, "Regenerate").click()
    await expect(button(page, "Approve")).to_be_visible()
    await expect(page.get_by_role("note")).to_have_count(0)
