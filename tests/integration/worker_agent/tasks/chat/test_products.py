"""The example pages for `useChat`, assistant-ui and CopilotKit in Chromium. They must show what the model gets."""

from __future__ import annotations

import base64
import re
import threading
from collections.abc import Iterator
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
from playwright.sync_api import Browser, FilePayload, Locator, Page, expect, sync_playwright

from coordinator.apps.threads.controls import ANSWER_NEEDS_BUTTON
from tests.support.front_ends import bundle_pages
from tests.support.pdf import pdf_with_text
from tests.support.servers.scripted_model import call, say, script
from tests.support.threads import Chats, User, chat_cluster
from tests.support.waiting import WAIT_S, wait_until

pytestmark = pytest.mark.campaign
WORDS, HALF = "one two three four five six seven eight", "one two three four five"
PNG = "iVBORw0KGgoAAAANSUhEUgAAAAEAAAABCAYAAAAfFcSJAAAADUlEQVR42mP8z8BQDwAEhQGAhKmMIQAAAABJRU5ErkJggg=="
FILES: list[FilePayload] = [
    {"name": "dot.png", "mimeType": "image/png", "buffer": base64.b64decode(PNG)},
    {"name": "bill.pdf", "mimeType": "application/pdf", "buffer": pdf_with_text("The total is 42.")},
]


class ChatPage:
    """One tab of a product, on the user's thread "main"."""

    def __init__(self, page: Page, origin: str, product: str, user: User) -> None:
        self.page = page
        self.origin = origin
        self.product = product
        self.user = user
        self.model = user.chats.model
        self._task = ""

    def open(self, task: str) -> None:
        """Load the page, and wait until it has asked for the thread."""
        self._task = task
        settings = f"token={self.user.token}&task={task}&gateway={self.user.chats.url()}"
        with self.page.expect_response(re.compile("/v1/ag-ui/|/v1/threads/|/stream")):
            self.page.goto(f"{self.origin}/{self.product}/#{settings}")

    def another(self) -> ChatPage:
        """Open the thread in a second tab."""
        other = ChatPage(self.page.context.new_page(), self.origin, self.product, self.user)
        other.open(self._task)
        return other

    @property
    def texts(self) -> Locator:
        """The texts of all messages."""
        return self.page.locator(
            ".text, [data-testid=copilot-user-message] > :first-child, .copilotKitAssistantMessage p"
        )

    def button(self, name: str) -> Locator:
        """Return the last button with a label. CopilotKit has one button to send and to stop."""
        if self.product == "copilotkit" and name in ("Send", "Stop"):
            return self.page.get_by_test_id("copilot-send-button")
        return self.page.get_by_role("button", name=name, exact=True).last

    def wait_idle(self) -> None:
        """Wait until the page has no run."""
        running = "button:text-is('Stop'), [data-copilot-running=true]"
        expect(self.page.locator(running)).to_have_count(0)

    def send(self, text: str) -> None:
        """Type a message, and send it."""
        self.wait_idle()
        self.page.get_by_role("textbox").last.fill(text)
        self.button("Send").click()

    def edit(self, index: int, text: str) -> None:
        """Replace one of the user's messages."""
        self.wait_idle()
        self.page.get_by_role("button", name="Edit").nth(index).click()
        self.page.get_by_label("Edited message").fill(text)
        self.button("Save" if self.product == "assistant-ui" else "Send").click()

    def attach(self) -> None:
        """Choose FILES."""
        if self.product == "assistant-ui":
            with self.page.expect_file_chooser() as choosing:
                self.button("Attach").click()
            choosing.value.set_files(FILES)
        else:
            self.page.locator("input[type=file]").set_input_files(FILES)
        if self.product != "use-chat":
            expect(self.page.get_by_text("bill.pdf", exact=True)).to_be_visible()

    def shows(self, *texts: str) -> None:
        """Wait until the page has exactly these messages, and is idle."""
        expect(self.texts).to_have_text(list(texts))
        self.wait_idle()

    def count(self, event_type: str) -> int:
        """Return how many events of a type the thread has."""
        return [each.type for each in self.user.events("main")].count(event_type)


@pytest.fixture(scope="module")
def origin(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    directory = tmp_path_factory.mktemp("pages")
    bundle_pages(directory)
    with ThreadingHTTPServer(("127.0.0.1", 0), partial(SimpleHTTPRequestHandler, directory=str(directory))) as server:
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()
        thread.join()


@pytest.fixture(scope="module")
def chats(tmp_path_factory: pytest.TempPathFactory, origin: str) -> Iterator[Chats]:
    app = "tests.support.apps.front_ends:app"
    with chat_cluster(tmp_path_factory.mktemp("products"), app, workers=1, gateway_origins=(origin,)) as running:
        yield running


@pytest.fixture(scope="module")
def browser(chromium_binary: Path, chats: Chats) -> Iterator[Browser]:
    expect.set_options(timeout=WAIT_S * 1_000)
    with sync_playwright() as playwright, playwright.chromium.launch(executable_path=chromium_binary) as running:
        yield running


@pytest.fixture(params=["use-chat", "assistant-ui", "copilotkit"])
def tab(request: pytest.FixtureRequest, browser: Browser, chats: Chats, origin: str) -> Iterator[ChatPage]:
    with browser.new_context() as context:
        yield ChatPage(context.new_page(), origin, request.param, chats.user())


def test_edit_regenerate_and_a_stale_tab(tab: ChatPage) -> None:
    """CopilotKit has no buttons to edit and to regenerate."""
    tab.open("chat")
    tab.send("hi")
    tab.shows("hi", "1: hi")
    stale = tab.another()
    stale.shows("hi", "1: hi")
    tab.send("my salary is 90k")
    expected = ["hi", "1: hi", "my salary is 90k", "2: my salary is 90k"]
    tab.shows(*expected)
    if tab.product != "copilotkit":
        tab.edit(1, "no comment")
        expected[2:] = ["no comment", "2: no comment"]
        tab.shows(*expected)
        tab.button("Regenerate").click()
        wait_until(lambda: tab.count("end") == 4, "the reply is regenerated")
        tab.shows(*expected)
        assert "90k" not in str(tab.model.requests[-1])

    stale.send("mine")
    expect(stale.page.get_by_role("alert").first).to_contain_text(re.compile("^This conversation has changed"))
    stale.shows(*expected, "mine")
    if tab.product == "copilotkit":
        stale.send("mine")
    else:
        stale.button("Retry" if tab.product == "use-chat" else "Regenerate").click()
    stale.shows(*expected, "mine", "3: mine")


def test_reload_in_mid_stream_and_stop(tab: ChatPage) -> None:
    tab.open("chat")
    tab.model.hold(f"{tab.user.name}/model/0")
    prompt = script(tab.user.name, WORDS)
    tab.send(prompt)
    expect(tab.texts).to_have_text([prompt, HALF])
    tab.page.reload()
    expect(tab.texts).to_have_text([prompt, HALF])
    tab.button("Stop").click()
    wait_until(lambda: tab.user.events("main")[-1].state == "cancelled", "the turn is cancelled")
    tab.shows(prompt, HALF)
    tab.send("more")
    tab.shows(prompt, HALF, "more", "2: more")


def test_retry_after_a_failed_turn(tab: ChatPage) -> None:
    tab.open("echo")
    tab.send("refuse")
    expect(tab.page.get_by_role("alert").first).to_contain_text(re.compile("^Your plan does not include that"))
    if tab.product != "copilotkit":
        tab.button("Retry" if tab.product == "use-chat" else "Regenerate").click()
        wait_until(lambda: tab.count("end") == 2, "the turn has run again")
        assert tab.count("rewind") == 1
    tab.send("hi")
    tab.shows("refuse", "hi", "HI")


def test_attachments_survive_a_reload(tab: ChatPage) -> None:
    tab.open("chat")
    tab.attach()
    tab.send("look")
    expect(tab.texts.last).to_contain_text("1: ")
    stored = tab.user.events("main")[0].attachments
    assert sorted((each.filename, each.media_type) for each in stored) == [
        ("bill.pdf", "application/pdf"),
        ("dot.png", "image/png"),
    ]
    tab.page.reload()
    expect(tab.page.locator("#root img").first).to_have_js_property("naturalWidth", 1)
    expect(tab.page.get_by_text("bill.pdf", exact=True)).to_be_visible()
    if tab.product == "assistant-ui":  # Only its edits keep the attachments.
        tab.edit(0, "look again")
        expect(tab.texts.last).to_contain_text("1: look again")
    asked = str(tab.model.requests[-1]["messages"])
    assert PNG in asked
    assert "bill.pdf (application/pdf)" in asked


def test_approvals_and_the_pages_tool(tab: ChatPage) -> None:
    """A message withdraws the first approval. The second is given after a reload."""
    name = tab.user.name
    tab.open("shop")
    tab.send(script(name, [call("pay", place=f"{name}/500")], "paid 500"))
    expect(tab.button("Approve")).to_be_visible()
    tab.send("less")
    expect(tab.texts.last).to_have_text(re.compile(r"^\d: less$"))
    expect(tab.button("Approve")).to_have_count(0)

    tab.send(script(name, [call("pay", place=f"{name}/50")], [call("paint", color="ivory")], "finished"))
    expect(tab.button("Approve")).to_be_visible()
    tab.page.reload()
    tab.button("Approve").click()
    expect(tab.texts.last).to_have_text("finished")
    expect(tab.page.locator("body")).to_have_css("background-color", "rgb(255, 255, 240)")
    assert [place for place in tab.model.visits(name) if not place.startswith("model")] == ["50"]
    messages = tab.model.requests[-1]["messages"]
    assert messages[-1]["content"] == "The page is ivory."
    assert [each["role"] for each in messages if "Assistant" in str(each["content"])] == ["user"]
    assert tab.count("user") == 3


def test_the_pages_tool_runs_once_across_tabs_and_reloads(tab: ChatPage) -> None:
    """The first tab's result is lost on its way, so the call stays open for a second tab and for a reload."""
    painted = []
    tab.page.context.on("console", lambda line: painted.append(line.text) if "painting" in line.text else None)

    def lose_results(route):
        if "The page is ivory" in (route.request.post_data or ""):
            route.abort()
        else:
            route.continue_()

    tab.page.route(re.compile("/v1/"), lose_results)
    tab.open("shop")
    with tab.page.expect_event("requestfailed", lambda request: "The page is ivory" in (request.post_data or "")):
        tab.send(script(tab.user.name, [call("paint", color="ivory")], "finished"))
    tab.page.reload()
    other = tab.another()
    if tab.product == "assistant-ui":  # It only shows a call that it has restored.
        expect(other.page.get_by_text("paint:", exact=True)).to_be_visible()
        other.wait_idle()
    else:
        expect(other.texts.last).to_have_text("finished")
        assert tab.model.requests[-1]["messages"][-1]["content"] == "The page is ivory."
    assert painted == ["painting ivory"]


def test_the_buttons_still_work_after_a_typed_yes(tab: ChatPage) -> None:
    name = tab.user.name
    tab.open("shop")
    tab.send(script(name, [call("pay", place=f"{name}/5")], "finished"))
    expect(tab.button("Approve")).to_be_visible()
    tab.send("yes")
    expect(tab.page.get_by_text(ANSWER_NEEDS_BUTTON)).to_be_visible()
    tab.button("Approve").click()
    expect(tab.page.get_by_text("finished", exact=True)).to_be_visible()


def test_regenerating_a_turn_with_a_tool_and_a_stale_edit(tab: ChatPage) -> None:
    """The turn has two texts. A tab that has missed a message cannot edit it away."""
    if tab.product == "copilotkit":
        pytest.skip("it has no such buttons")
    name = tab.user.name
    tab.open("agent")
    prompt = script(name, [say("looking"), call("look", place=f"{name}/look")], "found")
    tab.send(prompt)
    tab.shows(prompt, "looking", "found")
    tab.button("Regenerate").click()
    wait_until(lambda: tab.count("end") == 2, "the reply is regenerated")
    tab.shows(prompt, "looking", "found")

    stale = tab.another()
    stale.shows(prompt, "looking", "found")
    tab.send("more")
    expect(tab.texts.last).to_have_text(re.compile(r"^\d: more$"))
    stale.edit(0, "other")
    expect(stale.page.get_by_role("alert").first).to_contain_text("This conversation has changed")
    expect(stale.texts.nth(3)).to_have_text("more")
    expect(stale.texts.last).to_have_text("other")
    assert tab.count("rewind") == 1
