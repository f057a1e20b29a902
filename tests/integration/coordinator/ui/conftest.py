"""A dashboard and a signed-in browser, for the `cluster` that a test module defines."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest
import pytest_asyncio
from playwright.async_api import Browser, Page, async_playwright, expect

from coordinator.apps.dev.dashboard import running_dashboard
from coordinator.apps.tokens.sign_in import sign_in_link
from coordinator.client import ClusterClient
from coordinator.local.local_cluster import LocalCluster
from tests.integration.coordinator.ui.locators import card


@pytest.fixture(scope="module")
def client(cluster: LocalCluster) -> ClusterClient:
    return cluster.client()


@pytest.fixture(scope="module")
def address(cluster: LocalCluster) -> Iterator[str]:
    with running_dashboard(cluster) as address:
        yield address
    log = (cluster.directory / "logs" / "ui.log").read_text()
    assert "Traceback" not in log, log


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def browser(chromium_binary: Path) -> AsyncIterator[Browser]:
    expect.set_options(timeout=30_000)
    async with async_playwright() as playwright:
        async with await playwright.chromium.launch(executable_path=chromium_binary) as running:
            yield running


@pytest.fixture
def errors() -> list[str]:
    """Console errors, including violations of the content security policy. A test removes those that it expects."""
    return []


@pytest_asyncio.fixture(loop_scope="module")
async def page(browser: Browser, client: ClusterClient, address: str, errors: list[str]) -> AsyncIterator[Page]:
    link = sign_in_link(client.tokens, address)
    async with await browser.new_context(base_url=link) as context:
        opened = await context.new_page()
        opened.on("console", lambda message: errors.append(message.text) if message.type == "error" else None)
        opened.on("pageerror", lambda error: errors.append(str(error)))
        await opened.goto(link.replace("#", "?next=/events#"))
        await expect(card(opened, "Event log")).to_be_visible()
        yield opened
        assert errors == []
