"""The chat page keeps what a user has written, and notices when a chat is deleted or begins again."""

from __future__ import annotations

import pytest
from playwright.async_api import Page, expect

from tests.support.accessibility import serious_faults
from tests.support.chat_page import button, composer, pending, replies, sign_in, start_edit, talk
from tests.support.threads import Chats
from tests.support.waiting import WAIT_S

pytestmark = [pytest.mark.full, pytest.mark.asyncio(loop_scope="module")]


async def test_a_draft_in_a_new_chat_is_listed(page: Page, chats: Chats) -> None:
    """The user returns to it after a look at another chat, and a reload."""
    await sign_in(page, chats.user(["echo"]))
    await talk(page, "first")
    await button(page, "New chat").click()
    await expect(replies(page)).to_have_count(0)
    await composer(page).fill("half a thought")
    await page.get_by_role("link", name="first").click()
    await expect(replies(page)).to_have_text(["FIRST"])
    await page.reload()
    await page.get_by_role("link", name="half a thought Draft").click()
    await expect(composer(page)).to_have_value("half a thought")
    assert await serious_faults(page) == []
    await page.keyboard.press("Enter")
    await expect(page.get_by_role("navigation").get_by_role("link")).to_have_text(["half a thought", "first"])


async def test_an_edit_survives_a_reload(page: Page, chats: Chats) -> None:
    """So does the next message."""
    await sign_in(page, chats.user(["echo"]))
    await talk(page, "Olso")
    await composer(page).fill("next")
    await start_edit(page, "Oslo")
    await page.reload()
    await expect(page.get_by_label("Edited text")).to_have_value("Oslo")
    await button(page, "Save").click()
    await expect(replies(page)).to_have_text(["OSLO"])
    await expect(composer(page)).to_have_value("next")
    await expect(pending(page)).to_be_empty()


async def test_drafts_outlast_their_chat(page: Page, chats: Chats) -> None:
    """Another tab deletes it, and an edit joins the next message."""
    user = await sign_in(page, chats.user(["echo"]))
    await talk(page, "Olso")
    await composer(page).fill("next")
    await start_edit(page, "Oslo")
    chats.client.threads.delete("main", user=user.name)
    await expect(pending(page)).to_contain_text("this chat was deleted elsewhere")
    await expect(composer(page)).to_have_value("Oslo\n\nnext")
    await expect(composer(page)).to_be_focused()
    await expect(replies(page)).to_have_count(0)


@pytest.mark.parametrize("count", [1, 2])
async def test_a_chat_that_begins_again_shows_only_its_new_messages(page: Page, chats: Chats, count: int) -> None:
    """It is as long as the deleted one, or longer, when the user returns to it."""
    user = await sign_in(page, chats.user(["echo"]))
    await talk(page, "old")
    await button(page, "New chat").click()
    await expect(replies(page)).to_have_count(0)
    await page.route("**/v1/threads?*", lambda route: route.abort())  # The list would tell too.
    chats.client.threads.delete("main", user=user.name)
    for _ in range(count):
        chats.client.threads.post("echo", "new", user=user.name, thread="main").result(WAIT_S)
    await page.go_back()
    await expect(replies(page)).to_have_text(["NEW"] * count)
    await expect(page.get_by_role("alert")).to_contain_text("deleted elsewhere")


async def test_the_list_reveals_a_chat_that_has_begun_again(page: Page, chats: Chats) -> None:
    """The stream has reconnected just after that, and the page has checked the chat just before."""
    user = chats.user(["echo"])
    chats.client.threads.post("echo", "old", user=user.name, thread="main").result(WAIT_S)
    await page.route("**/events?*", lambda route: None)
    await sign_in(page, user)
    await expect(replies(page)).to_have_text(["OLD"])
    chats.client.threads.delete("main", user=user.name)
    chats.client.threads.post("echo", "new", user=user.name, thread="main").result(WAIT_S)
    await expect(replies(page)).to_have_text(["NEW"])


async def test_the_focus_stays_in_the_page_after_a_deletion(page: Page, chats: Chats) -> None:
    """The user's own deletion needs no notice."""
    user = await sign_in(page, chats.user(["echo"]))
    await talk(page, "hi")
    await button(page, "Delete chat").press("Enter")
    await button(page, "Delete").press("Enter")
    await expect(page.get_by_text("How can I help?")).to_be_visible()
    await expect(composer(page)).to_be_focused()
    await expect(pending(page)).to_be_empty()
    assert not chats.client.threads.list(user=user.name).threads
