"""A user searches their chats on the chat page."""

from __future__ import annotations

import pytest
from playwright.async_api import Browser, Locator, Page, expect

from tests.support.accessibility import serious_faults
from tests.support.chat_page import button, replies, sign_in, talk
from tests.support.threads import Chats, User
from tests.support.waiting import WAIT_S

pytestmark = [pytest.mark.full, pytest.mark.asyncio(loop_scope="module")]


def post(user: User, thread: str, *texts: str) -> None:
    turns = [user.chats.client.threads.post("echo", each, user=user.name, thread=thread) for each in texts]
    turns[-1].result(WAIT_S)


def results(page: Page) -> Locator:
    return page.get_by_role("navigation", name="Search results").get_by_role("link")


async def test_a_result_opens_its_chat_at_the_message(page: Page, chats: Chats) -> None:
    """The message is before the chat's last page, and the same result works twice."""
    user = chats.user(["echo"])
    post(user, "long", "Trip", "a ferry (C++) to Oslo")
    post(user, "long", *[f"filler {number}" for number in range(40)])
    post(user, "main", "hi")
    await sign_in(page, user)
    await page.get_by_role("searchbox").fill("oslo (c++")
    await expect(results(page)).to_have_count(2)
    await expect(results(page).last.locator("mark")).to_have_text(["(C++", "Oslo"])
    found = page.locator(".found")
    for _ in range(2):
        await results(page).last.click()
        await expect(found).to_have_text("a ferry (C++) to Oslo")
        await expect(found).to_be_in_viewport()
        await expect(found).to_be_focused()
        await button(page, "Go to the end").click()
        await expect(replies(page).last).to_be_in_viewport()

    await page.get_by_role("searchbox").fill("filler")
    await expect(results(page)).to_have_count(20)
    await button(page, "Show more results").click()
    await expect(results(page)).to_have_count(40)


async def test_a_search_says_when_it_finds_nothing_or_fails(page: Page, chats: Chats) -> None:
    """Escape brings back the list of chats."""
    await sign_in(page, chats.user(["echo"]))
    await talk(page, "tea")
    status = page.get_by_role("navigation").get_by_role("status")
    await page.get_by_role("searchbox").fill("coffee")
    await expect(status).to_have_text("No message has all these words.")
    await page.route("**/search?*", lambda route: route.abort(), times=1)
    await page.get_by_role("searchbox").fill("tea")
    await expect(status).to_contain_text("The search has failed")
    await button(page, "Try again").click()
    await results(page).first.click()
    await expect(page.locator(".found")).to_have_text("TEA")
    for scheme in ("light", "dark"):
        await page.emulate_media(color_scheme=scheme)
        await expect(page.locator("html")).to_have_attribute("data-theme", scheme)
        assert await serious_faults(page) == []
    await page.get_by_role("searchbox").press("Escape")
    await expect(page.get_by_role("navigation", name="Chats")).to_be_visible()


async def test_a_phone_shows_a_result_from_before_a_reset(browser: Browser, chats: Chats) -> None:
    """The conversation no longer has that message, so it is shown apart."""
    user = chats.user(["echo"])
    post(user, "main", "my locker is 417")
    chats.client.threads.reset("main", user=user.name)
    post(user, "main", "hi")
    async with await browser.new_context(
        viewport={"width": 360, "height": 700}, is_mobile=True, has_touch=True
    ) as phone:
        page = await phone.new_page()
        await sign_in(page, user)
        await button(page, "Show chats").tap()
        await page.get_by_role("searchbox").fill("locker")
        await results(page).last.tap()
        await expect(page.locator(".found")).to_contain_text("my locker is 417")
        await expect(page.locator(".found")).to_be_in_viewport()
        await expect(page.get_by_role("searchbox")).to_be_hidden()
