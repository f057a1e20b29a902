"""An edit or a regeneration on the chat page hides nothing that the tutorial's agent has done."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from playwright.async_api import Page, expect

from coordinator.apps.threads.formatting import event_text
from tests.support.accessibility import serious_faults
from tests.support.chat_page import button, composer, pending, replies, send, sign_in, start_edit, talk
from tests.support.samples import block
from tests.support.threads import Chats, chat_cluster

pytestmark = [pytest.mark.full, pytest.mark.asyncio(loop_scope="module")]
PAID = ["Approved: Pay $40 for seat 5R?", "Steps that ran: Pay"]
SLOW_TASK = """
import asyncio

async def pay_slowly(ctx: Context) -> None:
    await ctx.emit("Paying")
    await asyncio.Event().wait()

@app.task(serial="thread")
async def slow(ctx: Context, message: str) -> None:
    if message == "pay":
        await ctx.step("pay", pay_slowly, ctx)
    await ctx.emit("Thinking")
    await asyncio.Event().wait()
"""


@pytest.fixture(scope="module")
def chats(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Chats]:
    directory = tmp_path_factory.mktemp("effects")
    (directory / "my_agent.py").write_text(block("tutorial.md", "3. Ask before paying") + SLOW_TASK)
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
    await expect(page.get_by_role("dialog").get_by_text(PAID[0])).to_have_count(2)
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


async def test_a_payment_that_is_stopped_is_not_repeated_in_silence(page: Page, chats: Chats) -> None:
    """The step has begun, and has no outcome."""
    await sign_in(page, chats.user(["slow"]))
    await send(page, "pay")
    await expect(replies(page)).to_have_text(["Paying"])
    await button(page, "Stop").click()
    await button(page, "Regenerate").click()
    await expect(page.get_by_role("dialog")).to_contain_text("Steps that ran: Pay")
    await button(page, "Run again").click()
    await expect(page.get_by_role("note")).to_contain_text("Steps that ran: Pay")
    await button(page, "Stop").click()


async def test_a_stopped_turn_without_a_step_is_regenerated_at_once(page: Page, chats: Chats) -> None:
    """Stop alone is no reason to ask."""
    await sign_in(page, chats.user(["slow"]))
    await send(page, "think")
    await expect(replies(page)).to_have_text(["Thinking"])
    await button(page, "Stop").click()
    await button(page, "Regenerate").click()
    await expect(page.get_by_text("Stopped.")).to_be_hidden()
    await expect(page.get_by_role("note")).to_have_count(0)
    await button(page, "Stop").click()


async def test_a_change_of_state_asks(page: Page, chats: Chats) -> None:
    """The handler has run no step."""
    await sign_in(page, chats.user(["chat"]))
    await talk(page, "remember tea")
    await button(page, "Regenerate").click()
    await expect(page.get_by_role("dialog")).to_contain_text("Saved data was changed.")


async def test_a_notice_outlasts_an_unrelated_action(page: Page, chats: Chats) -> None:
    """Only the user dismisses it."""
    await sign_in(page, chats.user(["chat"]))
    files = [{"name": f"{number}.txt", "mimeType": "text/plain", "buffer": b"x"} for number in range(101)]
    await page.locator("input[type=file]").set_input_files(files)
    await talk(page, "recall")
    await expect(pending(page)).to_contain_text("A message can have up to")


async def test_a_tab_forgets_the_drafts_of_its_previous_user(page: Page, chats: Chats) -> None:
    """The next user cannot find them in its storage either."""
    await sign_in(page, chats.user(["chat"]))
    await composer(page).fill("my secret")
    page.on("dialog", lambda dialog: dialog.accept())
    await page.goto("about:blank")
    await sign_in(page, chats.user(["chat"]))
    assert "my secret" not in await page.evaluate("JSON.stringify(sessionStorage)")
