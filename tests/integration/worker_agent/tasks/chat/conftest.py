"""The fixtures of the chat page's tests. Each file gets one cluster and one browser, and may have its own `chats`."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from dataclasses import replace
from pathlib import Path

import pytest
import pytest_asyncio
from playwright.async_api import Browser, Page, async_playwright, expect

from coordinator.common.config.settings import ClusterConfig
from coordinator.local.ports import free_ports
from tests.support.threads import Chats, chat_cluster
from tests.support.waiting import WAIT_S


def with_fixed_ports(config: ClusterConfig) -> ClusterConfig:
    """Let a restarted gateway keep its address."""
    workers = tuple(replace(each, gateway_address=f"127.0.0.1:{free_ports(1)[0]}") for each in config.workers)
    return replace(config, workers=workers)


@pytest.fixture(scope="module")
def chats(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Chats]:
    app = "tests.support.apps.front_ends:app"
    with chat_cluster(tmp_path_factory.mktemp("page"), app, change=with_fixed_ports) as running:
        yield running


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def browser(chromium_binary: Path) -> AsyncIterator[Browser]:
    expect.set_options(timeout=WAIT_S * 1_000)
    async with async_playwright() as playwright:
        async with await playwright.chromium.launch(executable_path=chromium_binary) as running:
            yield running


@pytest_asyncio.fixture(loop_scope="module")
async def page(browser: Browser, chats: Chats) -> AsyncIterator[Page]:
    """A page that must neither throw, nor break its content security policy, nor ask another host for anything."""
    errors: list[str] = []
    requested: list[str] = []
    async with await browser.new_context() as context:
        opened = await context.new_page()
        opened.on("console", lambda message: errors.append(message.text) if message.type == "error" else None)
        opened.on("pageerror", lambda error: errors.append(str(error)))
        opened.on("request", lambda request: requested.append(request.url.removeprefix("blob:")))
        yield opened
    assert [each for each in errors if not each.startswith("Failed to load resource")] == []
    assert [each for each in requested if not each.startswith("http://127.0.0.1:")] == []
