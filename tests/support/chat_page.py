"""Use the gateway's chat page in a browser."""

from __future__ import annotations

import asyncio

from playwright.async_api import Locator, Page, Route, expect

from tests.support.threads import User


async def sign_in(page: Page, user: User, worker_id: str = "w1") -> User:
    await page.goto(f"{user.chats.url(worker_id)}/chat#token={user.token}")
    await expect(composer(page)).to_be_visible()
    return user


def composer(page: Page) -> Locator:
    return page.get_by_role("textbox", name="Message")


def button(page: Page, name: str) -> Locator:
    return page.get_by_role("button", name=name, exact=True)


def replies(page: Page) -> Locator:
    return page.get_by_role("group", name="Assistant")


def messages(page: Page) -> Locator:
    return page.get_by_role("group", name="User")


def pending(page: Page) -> Locator:
    """Return the list of pending actions and notices."""
    return page.get_by_role("log", name="Pending actions")


async def talk(page: Page, text: str) -> None:
    """Send a message, and wait until its turn has ended."""
    await send(page, text)
    await expect(page.get_by_role("article").last.get_by_role("group", name="User")).to_have_text(text)
    await expect(button(page, "Regenerate")).to_be_visible()


async def start_edit(page: Page, text: str) -> None:
    """Change the first message, without saving it."""
    await button(page, "Edit").first.press("Enter")
    await page.get_by_label("Edited text").fill(text)


async def send(page: Page, text: str) -> None:
    await composer(page).fill(text)
    await page.keyboard.press("Enter")


async def hold_posts(page: Page) -> asyncio.Queue[Route]:
    """Return a queue of the page's posts, which wait until the test answers them."""
    posts: asyncio.Queue[Route] = asyncio.Queue()
    await page.route("**/messages", lambda route: posts.put_nowait(route))
    return posts
