"""The real Open WebUI in Chromium, with its default settings. What the page shows and what the model gets must agree.

Install `open-webui` in an environment of its own, and set OPEN_WEBUI to its executable.
"""

from __future__ import annotations

import os
import re
import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
from PIL import Image
from playwright.async_api import Page, async_playwright, expect

from tests.support.app_cluster import app_cluster
from tests.support.gateway import gateway_address
from tests.support.pdf import pdf_with_text
from tests.support.providers import openai_environment
from tests.support.waiting import wait_until
from worker_agent.testing import Hold, HttpError, ModelReply, ModelRequest, StandInModel

pytestmark = [
    pytest.mark.campaign,
    pytest.mark.timeout(300),
    pytest.mark.skipif("OPEN_WEBUI" not in os.environ, reason="OPEN_WEBUI does not name an executable"),
]
TIMEOUT_MS = 30_000


class Script:
    """Numbers the agent's replies. Their numbers show that each message runs the agent once."""

    def __init__(self) -> None:
        self.turns: list[ModelRequest] = []
        self.hold = Hold()
        self.is_down = False

    def __call__(self, request: ModelRequest) -> str | ModelReply | HttpError:
        if self.is_down:
            return HttpError(503)
        self.turns.append(request)
        text = f"This is reply number {len(self.turns)}."
        return ModelReply(text, hold=self.hold) if request.prompt == "Slowly" else text

    def last_texts(self) -> list[str]:
        return [each.text for each in self.turns[-1].parts]


@pytest.fixture
def script() -> Script:
    return Script()


@pytest.fixture
def url(script: Script, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """Run the model, a cluster and Open WebUI."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    with StandInModel(default=script) as model:
        for name, value in openai_environment(model).items():
            monkeypatch.setenv(name, value)
        with app_cluster(tmp_path / "cluster", "tests.support.apps.chat_clients:app", workers=1) as cluster:
            guide = {
                "OPENAI_API_BASE_URL": f"http://{gateway_address(cluster, 'w1')}/v1",
                "OPENAI_API_KEY": cluster.client().tokens.create("webui", user="ann"),
            }
            # It needs neither an account nor a download of its own embedding model.
            offline = {
                "PATH": os.environ["PATH"],
                "DATA_DIR": str(tmp_path),
                "WEBUI_AUTH": "false",
                "OFFLINE_MODE": "true",
                "BYPASS_EMBEDDING_AND_RETRIEVAL": "true",
                "RAG_EMBEDDING_ENGINE": "openai",
            }
            command = [os.environ["OPEN_WEBUI"], "serve", "--host", "127.0.0.1", "--port", str(port)]
            with subprocess.Popen(command, env=guide | offline, cwd=tmp_path) as server:
                try:
                    wait_until(lambda: is_listening(server, port), "Open WebUI listens", timeout_s=120)
                    yield f"http://127.0.0.1:{port}"
                finally:
                    server.kill()
            names = {each.name for each in cluster.client().tasks.list().tasks}
            assert names == {"ask"}


def is_listening(server: subprocess.Popen[bytes], port: int) -> bool:
    assert server.poll() is None, "Open WebUI has exited"
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


async def send(page: Page, text: str) -> None:
    await page.locator("#chat-input").fill(text)
    await page.locator("#send-message-button").click()


async def see(page: Page, text: str) -> None:
    await expect(page.get_by_text(text).last).to_be_visible(timeout=TIMEOUT_MS)


async def see_reply(page: Page, number: int) -> None:
    await see(page, f"This is reply number {number}.")
    await expect(page.get_by_role("button", name="Stop", exact=True)).to_have_count(0, timeout=TIMEOUT_MS)


async def test_a_conversation(url: str, script: Script, chromium_binary: Path, tmp_path: Path) -> None:
    async with (
        async_playwright() as playwright,
        await playwright.chromium.launch(executable_path=chromium_binary) as browser,
    ):
        context = await browser.new_context(viewport={"width": 1000, "height": 700})
        page = await context.new_page()
        try:
            await page.goto(url)
            await page.get_by_role("button", name="Okay, Let's Go!").click()
            await chat_edit_and_regenerate(page, script)
            await wait_for_the_provider(page, script, tmp_path / "open-webui.png")
            await reload_and_use_a_second_tab(page, script)
            await attach_files(page, script, tmp_path)
            await stop(page, script)
        finally:
            script.hold.release()
            await page.screenshot(path=tmp_path / "last.png")


async def chat_edit_and_regenerate(page: Page, script: Script) -> None:
    await send(page, "I am going to Oslo")
    await see_reply(page, 1)
    await expect(page).to_have_title(re.compile("^I am going to Oslo"), timeout=TIMEOUT_MS)
    await send(page, "My salary is 90k")
    await see_reply(page, 2)
    assert script.last_texts() == ["I am going to Oslo", "This is reply number 1.", "My salary is 90k"]

    await page.get_by_text("My salary is 90k").hover()
    await page.locator(".edit-user-message-button").last.click()
    await page.locator("textarea[id^=message-edit]").fill("I like museums")
    await page.locator("#confirm-edit-message-button").click()
    await see_reply(page, 3)
    edited = ["I am going to Oslo", "This is reply number 1.", "I like museums"]
    assert script.last_texts() == edited

    await page.get_by_label("Regenerate").last.click()
    await page.get_by_text("Try Again").click()
    await see_reply(page, 4)
    assert script.last_texts() == edited


async def wait_for_the_provider(page: Page, script: Script, screenshot: Path) -> None:
    script.is_down = True
    await send(page, "Which one is best?")
    await see(page, "I will keep trying")
    await page.screenshot(path=screenshot)
    script.is_down = False
    await see_reply(page, 5)


async def reload_and_use_a_second_tab(page: Page, script: Script) -> None:
    await send(page, "Slowly")
    await script.hold.wait()
    await page.reload()
    await see(page, "Slowly")
    script.hold.release()
    await see_reply(page, 6)

    second = await page.context.new_page()
    await second.goto(page.url)
    await see_reply(second, 6)
    await send(second, "From another tab")
    await see_reply(second, 7)
    assert script.last_texts()[-3:] == ["Slowly", "This is reply number 6.", "From another tab"]
    assert not any("keep trying" in each for each in script.last_texts())
    await second.close()
    await page.reload()
    await see_reply(page, 7)


async def attach_files(page: Page, script: Script, directory: Path) -> None:
    chooser = page.locator("input[type=file][multiple]").first
    Image.new("RGB", (32, 32), "red").save(directory / "red.png")
    async with page.expect_response("**/api/v1/files/**"):
        await chooser.set_input_files(directory / "red.png")
    await send(page, "What is this?")
    await see_reply(page, 8)
    assert any(each.kind == "file" for each in script.turns[-1].parts)

    (directory / "ticket.pdf").write_bytes(pdf_with_text("The code is 4711"))
    async with page.expect_response("**/process/status**") as processing:
        await chooser.set_input_files(directory / "ticket.pdf")
    await (await processing.value).finished()
    await send(page, "What is the code?")
    await see_reply(page, 9)
    assert any("4711" in each for each in script.last_texts())


async def stop(page: Page, script: Script) -> None:
    script.hold = Hold()
    await page.goto(page.url.partition("/c/")[0])
    await send(page, "Slowly")
    await script.hold.wait()
    await page.get_by_role("button", name="Stop", exact=True).click()
    await send(page, "Go on")
    await see_reply(page, 11)
    assert "This is reply number 10." not in script.last_texts()
