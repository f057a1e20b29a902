"""Find the parts of a dashboard page as its user does."""

from __future__ import annotations

from playwright.async_api import Locator, Page


def card(page: Page, title: str) -> Locator:
    return page.get_by_role("region", name=title, exact=True)


def row(page: Page, title: str, text: str) -> Locator:
    return card(page, title).get_by_role("row").filter(has_text=text).first


async def click(scope: Page | Locator, name: str) -> None:
    await (
        scope.get_by_role("button", name=name, exact=True).or_(scope.get_by_role("link", name=name, exact=True)).click()
    )
