"""The chat page shows every action that is pending, refused, or has lost to another."""

from __future__ import annotations

import asyncio

import pytest
from playwright.async_api import Page, Route, expect

from tests.support.accessibility import serious_faults
from tests.support.chat_page import button, composer, hold_posts, pending, replies, send, sign_in, start_edit, talk
from tests.support.servers.scripted_model import call, script
from tests.support.threads import Chats, User
from tests.support.waiting import WAIT_S

pytestmark = [pytest.mark.full, pytest.mark.asyncio(loop_scope="module")]


async def ask(page: Page, chats: Chats) -> User:
    """Sign in, and get a question."""
    user = await sign_in(page, chats.user(["agent"]))
    await send(page, script(user.name, [call("send", place="mail")], "done"))
    await expect(button(page, "Approve")).to_be_visible()
    return user


def answers(user: User) -> list[str]:
    return [each.value for each in user.events("main") if each.type == "answer"]


async def test_deny_replaces_an_approval_that_is_pending(page: Page, chats: Chats) -> None:
    """Both are shown while there is no network, also in another chat."""
    user = await ask(page, chats)
    await page.context.set_offline(True)
    await button(page, "Approve").click()
    await expect(pending(page)).to_contain_text("Answer “Approve” to “Send mail?” Waiting for a connection…")
    await button(page, "Deny").click()
    await expect(page.get_by_role("group", name="Approval")).to_contain_text("Sending your answer: Deny")
    await expect(pending(page)).not_to_contain_text("Approve")
    assert await serious_faults(page) == []

    await button(page, "New chat").click()
    await expect(pending(page).get_by_role("link")).to_be_visible()
    await page.context.set_offline(False)
    await expect(pending(page)).to_be_empty()
    assert answers(user) == ["false"]


async def test_a_pending_answer_survives_a_reload(page: Page, chats: Chats) -> None:
    """It is still listed, and is sent in the end."""
    user = await ask(page, chats)
    await page.route("**/approvals/*", lambda route: route.abort())
    await button(page, "Deny").click()
    await page.reload()
    await expect(pending(page)).to_contain_text("Answer “Deny”")
    await page.unroute("**/approvals/*")
    await expect(replies(page)).to_have_text(["done"])
    assert answers(user) == ["false"]


@pytest.mark.parametrize("is_open", [True, False])
async def test_an_answer_that_has_lost_says_so(page: Page, chats: Chats, is_open: bool) -> None:
    """The page learns that from the transcript, or else from the refusal."""
    user = await ask(page, chats)
    held: asyncio.Queue[Route] = asyncio.Queue()
    await page.route("**/approvals/*", lambda route: held.put_nowait(route))
    await button(page, "Deny").click()
    denial = await held.get()
    if not is_open:
        await button(page, "New chat").click()
        await expect(page.get_by_text("How can I help?")).to_be_visible()
    [approval] = chats.client.threads.read("main", user=user.name).approvals
    chats.client.threads.answer("main", approval.id, True, user=user.name)
    if not is_open:
        await denial.continue_()
    lost = "Your answer “Deny” was not used: the question had already been approved."
    await expect(page.get_by_role("alert")).to_have_text(lost)


async def test_a_cancelled_edit_is_not_applied_later(page: Page, chats: Chats) -> None:
    """The later messages stay."""
    await sign_in(page, chats.user(["echo"]))
    await talk(page, "one")
    await talk(page, "two")
    await start_edit(page, "uno")
    await page.context.set_offline(True)
    await button(page, "Save").click()
    await expect(pending(page)).to_contain_text("Change a message to “uno” Waiting for a connection…")
    await button(page, "Cancel").click()
    await expect(page.get_by_role("alert")).to_have_text("Cancelled: Change a message to “uno”. Nothing was sent.")
    await page.context.set_offline(False)
    await talk(page, "three")  # It would wait behind the edit.
    await expect(replies(page)).to_have_text(["ONE", "TWO", "THREE"])


async def test_an_edit_that_was_cancelled_too_late_says_so(page: Page, chats: Chats) -> None:
    """Its request was on its way."""
    user = await sign_in(page, chats.user(["echo"]))
    await talk(page, "one")
    posts = await hold_posts(page)
    await start_edit(page, "uno")
    await button(page, "Save").click()
    body = (await posts.get()).request.post_data_json
    await button(page, "Cancel").click()
    await expect(page.get_by_role("alert")).to_contain_text("It may already have reached the server.")
    assert user.request("POST", "/v1/threads/main/messages", json=body).ok
    await expect(page.get_by_role("alert")).to_contain_text("Cancelled too late")
    await expect(replies(page)).to_have_text(["UNO"])


async def test_an_edit_that_has_lost_keeps_its_text(page: Page, chats: Chats) -> None:
    """It would have removed a message from another tab."""
    user = await sign_in(page, chats.user(["echo"]))
    await talk(page, "one")
    await start_edit(page, "uno")
    await page.context.set_offline(True)
    await button(page, "Save").click()
    chats.client.threads.post("echo", "two", user=user.name, thread="main").result(WAIT_S)
    await page.context.set_offline(False)
    await expect(page.get_by_role("alert")).to_have_text("Not edited: the chat has changed in the meantime.")
    await expect(page.get_by_label("Edited text")).to_have_value("uno")
    await expect(replies(page)).to_have_text(["ONE", "TWO"])


async def test_a_pending_deletion_spares_a_chat_that_has_begun_again(page: Page, chats: Chats) -> None:
    """The user has never seen that one."""
    user = await sign_in(page, chats.user(["echo"]))
    await talk(page, "old")
    await page.context.set_offline(True)
    await button(page, "Delete chat").click()
    await button(page, "Delete").click()
    await expect(pending(page)).to_contain_text("Delete the chat")
    chats.client.threads.delete("main", user=user.name)
    chats.client.threads.post("echo", "new", user=user.name, thread="main").result(WAIT_S)
    await page.context.set_offline(False)
    await expect(pending(page)).to_contain_text("Not deleted")
    await expect(replies(page)).to_have_text(["NEW"])


async def test_a_refused_title_can_be_corrected(page: Page, chats: Chats) -> None:
    """It stays in its field, also after a reload."""
    await sign_in(page, chats.user(["echo"]))
    await talk(page, "hi")
    await button(page, "Rename chat").click()
    title = page.get_by_role("textbox", name="Title")
    await title.fill("long " * 50)
    await title.press("Enter")
    await expect(page.get_by_role("alert")).to_contain_text("Not renamed: invalid title")
    assert await serious_faults(page) == []
    await page.reload()
    await expect(title).to_have_value("long " * 50)
    await title.fill("short")
    await title.press("Enter")
    await expect(page).to_have_title("short")
    await expect(composer(page)).to_be_focused()


async def test_a_text_that_is_too_long_is_not_pasted(page: Page, chats: Chats) -> None:
    """It would make every key slow. The page says so, and the draft stays."""
    await page.context.grant_permissions(["clipboard-read", "clipboard-write"])
    await sign_in(page, chats.user(["echo"]))
    await composer(page).fill("see")
    await page.evaluate("navigator.clipboard.writeText('some words '.repeat(100_000))")
    await page.keyboard.press("Control+V")
    await expect(page.get_by_role("alert")).to_contain_text("Not pasted: a message can have up to 1 MB of text.")
    await page.keyboard.type(" this\n")
    await expect(replies(page)).to_have_text(["SEE THIS"])
    await expect(page.get_by_role("alert")).to_be_hidden()
