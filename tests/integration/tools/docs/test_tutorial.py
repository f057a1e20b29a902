"""Follow the tutorial as it is written: its files, its commands, and its tables in Chromium."""

import os
import re
from collections.abc import Iterator
from pathlib import Path

import pytest
from playwright.sync_api import Page, expect, sync_playwright

from coordinator.common.config.loader import load
from tests.support.samples import block, blocks
from tests.support.terminal import Terminal, search_path
from tests.support.waiting import WAIT_S, wait_until
from tools.docs.site.pages import DOCS

pytestmark = [pytest.mark.full, pytest.mark.timeout(5 * WAIT_S)]

READY = "Ctrl-C stops"


@pytest.fixture
def page(chromium_binary: Path) -> Iterator[Page]:
    with sync_playwright() as playwright, playwright.chromium.launch(executable_path=chromium_binary) as browser:
        expect.set_options(timeout=WAIT_S * 1_000)
        yield browser.new_page()


def follow_table(page: Page, heading: str) -> None:
    """Do what each row of a section's table says, and wait until the page shows the row's text once more."""
    section = (DOCS / "tutorial.md").read_text(encoding="utf-8").split(f"## {heading}\n")[1].split("\n## ")[0]
    rows = re.findall(r"(?m)^\| (.*) \| (.*) \|$", section)[2:]
    assert rows
    for action, text in rows:
        button = re.search(r"Press \*\*(.+)\*\*", action)
        message = re.search(r"[Ss]end `(.+)`", action)
        shown = page.get_by_role("group").get_by_text(text, exact=True)
        if button:
            page.get_by_role("button", name=button[1], exact=True).click()
        if button and message:
            expect(page.get_by_role("group", name="Assistant")).to_have_count(0)  # The new chat has opened.
        count = 1
        if message:
            count += shown.count()
            page.get_by_role("textbox", name="Message").fill(message[1])
            page.keyboard.press("Enter")
        expect(shown).to_have_count(count)


def test_the_agent_remembers_asks_and_survives_a_kill(
    page: Page, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It uses neither the directory nor the ports of the README's cluster, so that one may exist or be running."""
    for name in [name for name in os.environ if name.startswith(("CLUSTER_", "XDG_STATE_HOME", "OPENAI_"))]:
        monkeypatch.delenv(name)
    app = tmp_path / "assistant" / "my_agent.py"
    app.parent.mkdir()
    terminal = Terminal.local(app.parent, HOME=tmp_path, PATH=search_path())
    first_version, start = blocks("tutorial.md", "2. Give it a memory")
    kill, start_again = blocks("tutorial.md", "4. Kill it")

    app.write_text(first_version)
    with terminal.running(start, READY) as first_output:
        [link] = re.findall(r"chat +(http\S+)", first_output.read_text())
        page.goto(link)
        follow_table(page, "2. Give it a memory")

        app.write_text(block("tutorial.md", "3. Ask before paying"))
        wait_until(lambda: "reloaded" in first_output.read_text(), "the app is reloaded")
        follow_table(page, "3. Ask before paying")

        terminal.run(kill)
        expect(page.get_by_text("Reconnecting…")).to_be_visible()
        assert "paying" not in first_output.read_text()

    with terminal.running(start_again, READY) as second_output:
        expect(page.get_by_text("Reconnecting…")).to_be_hidden()
        follow_table(page, "4. Kill it")
        wait_until(lambda: "paying" in second_output.read_text(), "the payment is shown")
        assert re.findall(r"paying.*", second_output.read_text()) == ["paying for 14C"]

    assert not (tmp_path / ".local/state/coordinator/quickstart").exists()
    config = load(tmp_path / "tutorial-cluster" / "cluster.toml")
    assert re.findall(r"127\.0\.0\.1:7\d{3}\b", repr([config.masters, config.workers])) == []
