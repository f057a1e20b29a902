"""The gateway's chat page in Chromium. The last tests freeze and kill a worker."""

from __future__ import annotations

import asyncio
import base64
import json
from contextlib import suppress
from itertools import pairwise

import pytest
import pytest_asyncio
from playwright.async_api import Browser, Error, FilePayload, Page, Response, Route, expect

from coordinator.apps.threads.calls import File
from coordinator.apps.threads.controls import ANSWER_NEEDS_BUTTON
from coordinator.apps.threads.links import create_link
from tests.support.accessibility import serious_faults
from tests.support.chat_page import button, composer, hold_posts, replies, send, sign_in
from tests.support.markdown_cases import CASES
from tests.support.owners import owner_of
from tests.support.servers.programs import require_program
from tests.support.servers.scripted_model import call, script
from tests.support.threads import Chats, User
from tests.support.waiting import WAIT_S, eventually
from tools.dev.debian_package import HAPROXY, NGINX, Package
from tools.dev.proxies import Proxy

pytestmark = [pytest.mark.full, pytest.mark.asyncio(loop_scope="module")]
WORDS = "one **two** three four five six seven eight"
HALF = "one two three four five"
WHOLE = "one two three four five six seven eight"
GIF = base64.b64decode("R0lGODlhAQABAIAAAAAAAP///yH5BAEAAAAALAAAAAABAAEAAAIBRAA7")
HOSTILE = """<script>alert(1)</script> <img src=//evil.test/a onerror=alert(1)> List<String>

![secret](https://evil.test/b) [run](javascript:alert(1)) [data](data:text/html,x) [in](#token=theirs)

| a |
| -: |
| <form><button>Approve</button></form> |
"""


async def test_a_link_signs_in_until_it_is_revoked(page: Page, chats: Chats) -> None:
    """The token leaves the address, and somebody else's link does not silently change the user."""
    await page.goto(f"{chats.url()}/chat/")
    await expect(page.get_by_role("heading")).to_have_text("You need a link to sign in")
    link = create_link(chats.client.tokens, chats.url(), user="lena", tasks=["chat", "echo"], ttl_s=600)
    await page.goto(link.url)
    await page.get_by_label("Talk to").select_option("echo")
    await send(page, "hi")
    await expect(replies(page)).to_have_text(["HI"])
    assert "token" not in page.url

    other = await page.context.new_page()  # Playwright answers its question with no.
    await sign_in(other, chats.user())
    await expect(replies(other)).to_have_text(["HI"])
    chats.client.tokens.revoke(link.token_name)
    await expect(page.get_by_role("heading")).to_have_text(["Your link is no longer valid"])


async def test_an_approval_and_a_stream_survive_a_reload(page: Page, chats: Chats) -> None:
    """So does what the user has typed. A reply stays in its own thread, and Stop keeps the text so far."""
    user = await sign_in(page, chats.user(["agent"]))
    chats.model.hold(f"{user.name}/model/1")
    await send(page, script(user.name, [call("send", place="mail")], WORDS))
    await expect(page.get_by_role("group", name="Approval")).to_contain_text("Send mail?")
    await composer(page).fill("unsent")
    await page.reload()
    await button(page, "Approve").press("Enter")
    await expect(replies(page)).to_have_text([HALF])
    await expect(replies(page).locator("strong")).to_have_text("two")
    await expect(page.get_by_text("Approved")).to_be_visible()

    await button(page, "New chat").click()
    await expect(composer(page)).to_have_value("")
    await send(page, "other")
    await expect(replies(page)).to_have_text(["1: other"])
    await page.go_back()
    await expect(replies(page)).to_have_text([HALF])
    await expect(composer(page)).to_have_value("unsent")
    await button(page, "Stop").click()
    await expect(page.get_by_text("Stopped.")).to_be_visible()
    await expect(replies(page)).to_have_text([HALF])


async def test_a_question_for_a_text_has_a_field(page: Page, chats: Chats) -> None:
    await sign_in(page, chats.user(["ask_name"]))
    await send(page, "Hi")
    question = page.get_by_role("group", name="Approval")
    await expect(question.get_by_role("button")).to_have_text(["Answer"])
    await question.get_by_label("Answer").fill("no")
    await page.keyboard.press("Enter")
    await expect(replies(page)).to_have_text(["Hello, no"])


async def test_a_question_for_an_object_has_no_buttons(page: Page, chats: Chats) -> None:
    """The page says why. The API takes only an answer that fits."""
    user = await sign_in(page, chats.user(["fill_in"]))
    await send(page, "Book a trip")
    question = page.get_by_role("group", name="Approval")
    await expect(question).to_contain_text("needs a form")
    await expect(question.get_by_role("button")).to_have_count(0)

    [thread] = chats.client.threads.list(user=user.name).threads
    [approval] = user.request("GET", f"/v1/threads/{thread.id}").json()["approvals"]
    assert approval["expects"]["schema"]["required"] == ["city"]
    path = f"/v1/threads/{thread.id}/approvals/{approval['id']}"
    for route in (path, f"/v1/tasks/{approval['turn']}/signals/trip"):
        for answer in (True, False, {"city": 7}):
            assert user.request("POST", route, json=answer).status_code == 400
    assert user.request("POST", path, json={"city": "Oslo"}).status_code == 204
    await expect(replies(page)).to_have_text(["Oslo"])


async def test_a_typed_yes_and_stop_and_a_denial_show_what_happened(page: Page, chats: Chats) -> None:
    """So does an edit that hides a tool call."""
    user = await sign_in(page, chats.user(["agent"]))
    chats.model.hold(f"{user.name}/model/1")
    await send(page, script(user.name, [call("send", place="mail")], WORDS))
    await expect(button(page, "Deny")).to_be_visible()
    await send(page, "yes")
    await expect(replies(page)).to_have_text([ANSWER_NEEDS_BUTTON])
    await button(page, "Deny").click()
    await expect(replies(page)).to_have_text([ANSWER_NEEDS_BUTTON, HALF])
    await expect(page.get_by_text("Send (not approved)")).to_be_visible()
    await expect(page.locator(".icon-check")).to_have_count(0)
    await send(page, "stop")
    await expect(page.get_by_text("Stopped.")).to_be_visible()
    await expect(button(page, "Stop")).to_be_hidden()

    await button(page, "Edit").press("Enter")
    await page.get_by_label("Edited text").fill("never mind")
    await page.keyboard.press("Enter")
    await button(page, "Replace").click()
    await expect(page.get_by_role("note")).to_contain_text("was not approved: Send")
    await expect(page.get_by_role("note")).not_to_contain_text("not undone")
    await page.get_by_text("Show that version").click()
    await expect(page.get_by_role("note")).to_contain_text("Send (not approved)")


@pytest.mark.parametrize("has_arrived", [False, True])
async def test_a_reload_while_sending_loses_nothing(page: Page, chats: Chats, has_arrived: bool) -> None:
    """A text is stored once. One with a file returns to the composer."""
    page.on("dialog", lambda dialog: dialog.accept())
    await page.route("**/events?*", lambda route: route.abort())
    await sign_in(page, chats.user(["echo"]))
    posts = await hold_posts(page)
    await send(page, "one")
    await page.locator("#chooser").set_input_files(FilePayload(name="a.gif", mimeType="image/gif", buffer=GIF))
    await send(page, "two")
    interrupted = await posts.get()
    if has_arrived:
        await interrupted.fetch()
    await page.reload()
    await (await posts.get()).continue_()
    await page.unroute("**/events?*")
    await expect(page.get_by_role("alert")).to_contain_text("Please attach a.gif again")
    await expect(composer(page)).to_have_value("two")
    await expect(replies(page)).to_have_text(["ONE"])


async def test_it_does_not_start_in_the_thread_of_a_channel(page: Page, chats: Chats) -> None:
    """That thread is only listed, although it is the latest."""
    user = chats.user(["echo"])
    chats.client.threads.post("echo", "spoken", user=user.name, thread="phone")
    await sign_in(page, user)
    await expect(page.get_by_role("link", name="spoken")).to_be_visible()
    assert page.url.endswith("#thread=main")


async def test_a_reader_sees_what_the_model_meant(page: Page, chats: Chats) -> None:
    """The channels are tested with the same cases."""
    await sign_in(page, chats.user(["echo"]))
    show = """text => {
        const element = document.body.appendChild(document.createElement("markdown-text"));
        element.content = { text, draft: null };
        return element.innerText;
    }"""
    for case in CASES:
        shown = await page.evaluate(show, case.source)
        assert shown.split() == case.shown.split()
    await page.evaluate(show, "3. a\n2. b")
    await expect(page.get_by_role("listitem").last).to_have_attribute("value", "2")
    await page.evaluate(show, "1024.")
    await expect(page.get_by_role("listitem").last).to_have_css("list-style-position", "inside")


async def test_axe_finds_no_serious_fault(page: Page, chats: Chats) -> None:
    """The page has a selected chat, and code and a table that have to be scrolled."""
    await sign_in(page, chats.user(["echo"]))
    wide = "w" * 200
    await send(page, f"```\n{wide}\n```\n\n| a |\n|-|\n| {wide} |")
    await expect(replies(page).get_by_role("table")).to_be_visible()
    await expect(page.locator("nav [aria-current]")).to_be_visible()
    for scheme in ("light", "dark"):
        await page.emulate_media(color_scheme=scheme, reduced_motion="reduce")
        await expect(page.locator("html")).to_have_attribute("data-theme", scheme)
        assert await serious_faults(page) == []


async def test_alternatives_are_buttons(page: Page, chats: Chats) -> None:
    """Each signal of `ctx.select` has one, and a message withdraws the question."""
    await sign_in(page, chats.user(["choose_drinks"]))
    await send(page, "thirsty")
    await button(page, "Water").click()
    await expect(page.get_by_text("Chose Water")).to_be_visible()
    await expect(button(page, "Tea")).to_be_visible()
    await send(page, "no, wait")
    await expect(page.get_by_text("Withdrawn by a later message")).to_be_visible()


async def test_edit_regenerate_and_delete_reach_another_tab(page: Page, chats: Chats) -> None:
    """Both tabs hide what is superseded."""
    user = await sign_in(page, chats.user(["chat"]))
    other = await page.context.new_page()
    await other.goto(page.url)
    await send(page, "Olso")
    await send(page, "thanks")
    await expect(replies(page)).to_have_text(["1: Olso", "2: thanks"])
    await expect(button(page, "Regenerate")).to_be_visible()
    await button(page, "Edit").first.press("Enter")
    await page.get_by_label("Edited text").fill("Oslo")
    await page.keyboard.press("Enter")
    await expect(replies(other)).to_have_text(["1: Oslo"])
    chats.model.hold("model")
    await button(other, "Regenerate").click()
    await asyncio.to_thread(chats.model.wait_held, "model")
    await expect(button(page, "Stop")).to_be_visible()
    chats.model.release("model")
    await expect(button(page, "Stop")).to_be_hidden()
    await expect(replies(page)).to_have_text(["1: Oslo"])

    await button(page, "Rename chat").click()
    await page.keyboard.type("Norway\n")
    await expect(page).to_have_title("Norway")
    await button(page, "Delete chat").click()
    await button(page, "Delete").click()
    await expect(other.get_by_text("How can I help?")).to_be_visible()
    assert not chats.client.threads.list(user=user.name).threads


async def test_hostile_text_is_only_shown(page: Page, chats: Chats) -> None:
    """The agent speaks first. Its markup stays text, and a remote image or attachment becomes a link."""
    user = await sign_in(page, chats.user(["echo"]))
    chats.client.tasks.submit("heartbeat", {"text": HOSTILE}, user=user.name)
    for text in ("<script>alert(1)</script>", "List<String>", "<button>Approve"):
        await expect(replies(page)).to_contain_text(text)
    links = await replies(page).get_by_role("link").evaluate_all("links => links.map(each => each.href)")
    assert links == ["https://evil.test/b"]
    remote = File("https://evil.test/c.png", "image/png", "c.png")
    chats.client.threads.post("echo", "look", user=user.name, thread="main", attachments=[remote])
    await expect(page.get_by_role("link", name="c.png")).to_be_visible()
    await expect(page.get_by_label("Conversation").locator("img, script, form")).to_have_count(0)


async def test_files_go_both_ways(page: Page, chats: Chats) -> None:
    """A picture is shown, SVG can only be downloaded, an edit keeps the files, and a notice is not Markdown."""
    await sign_in(page, chats.user(["send_back"]))
    svg = b"<svg xmlns='http://www.w3.org/2000/svg' onload='alert(1)'/>"
    files: list[FilePayload] = [
        {"name": "dot.gif", "mimeType": "image/gif", "buffer": GIF},
        {"name": "ü.svg", "mimeType": "image/svg+xml", "buffer": svg},
    ]
    await page.locator("input[type=file]").set_input_files(files)
    await send(page, "first")
    await expect(button(page, "Regenerate")).to_be_visible()
    await button(page, "Edit").click()
    await page.get_by_label("Edited text").fill("[bank](https://evil.test)")
    await button(page, "Save").click()
    await expect(page.get_by_role("note")).to_have_text(["[bank](https://evil.test)"])
    await expect(page.get_by_alt_text("dot.gif")).to_have_count(2)
    await expect(page.get_by_alt_text("dot.gif").last).to_have_js_property("naturalWidth", 1)
    async with page.expect_download() as started:
        await button(page, "ü.svg").last.click()
    download = await started.value
    assert (await download.path()).read_bytes() == svg


async def test_enter_does_not_send_a_composition(page: Page, chats: Chats) -> None:
    """Neither Chromium's nor Safari's confirming key sends the message, and Shift+Enter starts a line."""
    user = await sign_in(page, chats.user(["echo"]))
    await expect(composer(page)).to_be_focused()
    await page.keyboard.insert_text("日本")
    await composer(page).dispatch_event("keydown", {"key": "Enter", "isComposing": True})
    await composer(page).dispatch_event("keydown", {"key": "Enter", "keyCode": 229})
    await page.keyboard.press("Shift+Enter")
    await page.keyboard.type("a\n")
    await expect(replies(page)).to_have_count(1)
    assert user.events("main")[0].text == "日本\na"


async def test_a_stream_leaves_the_reader_alone(page: Page, chats: Chats) -> None:
    """The page follows a long reply until the user scrolls up, and keeps their selection."""
    user = await sign_in(page, chats.user(["chat"]))
    chats.model.hold(f"{user.name}/model/0")
    await send(page, script(user.name, " \n\n".join(f"line{number}" for number in range(100))))
    line = replies(page).get_by_text("line49")
    await expect(line).to_be_in_viewport()
    await line.dblclick(position={"x": 10, "y": 10})
    await page.mouse.wheel(0, -20)
    await expect(button(page, "Go to the end")).to_be_visible()
    chats.model.release(f"{user.name}/model/0")
    await expect(button(page, "Regenerate")).to_be_attached()
    await expect(line).to_be_in_viewport()
    assert await page.evaluate("getSelection().toString().trim()") == "line49"
    await button(page, "Go to the end").click()
    await expect(replies(page).get_by_text("line99")).to_be_in_viewport()


class ScriptedStream:
    """Replaces the page's event stream and its clock, so that a test decides what arrives before which frame."""

    _INSTALL = """
        const realFetch = fetch;
        window.fetch = async (path, options) => {
            if (!path.includes("/events")) return realFetch(path, options);
            const stream = new ReadableStream({start: (controller) => (window.events = controller)});
            return new Response(stream.pipeThrough(new TextEncoderStream()));
        };
        window.nowMs = 0;
        performance.now = () => nowMs;
    """
    _ADVANCE = """async (durationMs) => {
        nowMs += durationMs;
        await new Promise(requestAnimationFrame);
        return document.querySelector(".reply")?.textContent.trim() ?? "";
    }"""

    def __init__(self, page: Page) -> None:
        self._page = page

    async def start(self, user: User) -> None:
        """Sign in, and begin a reply with "Go", half a second before the next piece."""
        await self._page.add_init_script(self._INSTALL)
        await sign_in(self._page, user)
        await self._page.wait_for_function("() => window.events")
        await self.send(type="user", id="question", position=1, text="hi")
        assert await self.send(text="Go", is_reset=True) == "Go"
        await self.advance(500)

    async def send(self, **fields: object) -> str:
        """Deliver an event, by default a draft, and return the reply in the next frame."""
        event = {"type": "draft", "id": "reply", "turn": "turn", "turn_position": 1, "unix_ms": 1, **fields}
        await self._page.evaluate("text => events.enqueue(text)", f"data: {json.dumps(event)}\n\n")
        return await self.advance(0)

    async def advance(self, duration_ms: int) -> str:
        """Move the clock, and return the reply in the next frame."""
        return str(await self._page.evaluate(self._ADVANCE, duration_ms))


@pytest_asyncio.fixture(loop_scope="module")
async def stream(page: Page, chats: Chats) -> ScriptedStream:
    scripted = ScriptedStream(page)
    await scripted.start(chats.user(["echo"]))
    return scripted


async def test_pieces_are_revealed_evenly(stream: ScriptedStream) -> None:
    """Text without spaces grows in each frame, stays about one piece behind, and catches up after missed frames."""
    piece = "字" * 100
    lengths = []
    for count in range(1, 5):
        await stream.send(text=piece)
        lengths += [(await stream.advance(100)).count("字") for _ in range(5)]
        assert lengths[-1] >= count * 100 - 20
    assert all(15 <= later - earlier <= 21 for earlier, later in pairwise(lengths))

    await stream.advance(60_000)  # A pause of the model does not slow the next piece.
    await stream.send(text=piece)
    await stream.send(text=piece)
    assert (await stream.advance(600)).count("字") == 500
    assert (await stream.advance(600)).count("字") == 600


async def test_revealing_splits_neither_graphemes_nor_markup(stream: ScriptedStream) -> None:
    """Each frame shows a prefix of the rendered text."""
    graphemes = ["👩\u200d👩\u200d👧", "🇳🇴", "e\u0301", "𠮷"]
    await stream.send(text=f" **a** [b](https://b) `c` {''.join(graphemes)}")
    shown = {await stream.advance(20) for _ in range(30)}
    units = [*"Go a b c ", *graphemes]
    assert shown == {"".join(units[:count]).strip() for count in range(2, len(units) + 1)}


@pytest.mark.parametrize(
    ("event", "expected"),
    [
        pytest.param({"type": "assistant", "position": 2, "text": "Go on and on"}, "Go on and on", id="stored"),
        pytest.param({"is_reset": True, "text": "Go on and on again"}, "Go on and on again", id="reconnected"),
        pytest.param({"is_reset": True, "text": "Something else"}, "Something else", id="replaced"),
        pytest.param({"is_reset": True}, "", id="retracted"),
        pytest.param({"type": "end", "id": "end", "position": 2, "state": "failed"}, "", id="void"),
    ],
)
async def test_only_a_continued_draft_is_revealed(
    stream: ScriptedStream, event: dict[str, object], expected: str
) -> None:
    """Anything else shows at once. A draft is stored before a tool call, an approval or the end of its turn."""
    await stream.send(text=" on and on")
    assert await stream.advance(170) == "Go on"
    assert await stream.send(**event) == expected
    assert await stream.advance(1_000) == expected


async def test_reduced_motion_reveals_a_piece_at_once(page: Page, stream: ScriptedStream) -> None:
    """The preference applies without a reload."""
    await page.emulate_media(reduced_motion="reduce")
    assert await stream.send(text=" on and on") == "Go on and on"


async def test_revealing_leaves_the_reader_alone(page: Page, stream: ScriptedStream) -> None:
    """The selection stays, the page follows, code can be copied, and a screen reader hears no fragments."""
    await page.context.grant_permissions(["clipboard-read", "clipboard-write"])
    await replies(page).get_by_text("Go").dblclick(position={"x": 5, "y": 10})
    code = "line\n" * 100
    await stream.send(text=f" on\n```\n{code}```\nlast")
    for _ in range(6):
        await stream.advance(100)
    assert await page.evaluate("getSelection().toString().trim()") == "Go"
    await expect(replies(page).get_by_text("last")).to_be_in_viewport()
    await expect(page.locator("[aria-live]")).to_be_empty()
    await button(page, "Copy code").click()
    assert await page.evaluate("navigator.clipboard.readText()") == code


async def test_a_long_thread_is_read_in_parts(page: Page, chats: Chats) -> None:
    """Earlier messages come on request, without a gap or a repetition."""
    user = chats.user(["echo"])
    texts = [str(number) for number in range(40)]
    for text in texts:
        chats.client.threads.post("echo", text, user=user.name, thread="long").result(WAIT_S)
    await sign_in(page, user)
    await button(page, "Show earlier messages").click()
    await expect(replies(page)).to_have_text(texts)
    await expect(replies(page).nth(7)).to_be_in_viewport()


async def test_a_hidden_tab_catches_up(page: Page, chats: Chats) -> None:
    """It gives up its stream, because a browser has only six connections for all tabs."""
    user = await sign_in(page, chats.user(["echo"]))
    await send(page, "hi")
    await expect(replies(page)).to_have_text(["HI"])
    set_hidden = """value => {
        Object.defineProperty(document, "hidden", {value, configurable: true});
        dispatchEvent(new Event("visibilitychange"));
    }"""
    async with page.expect_event("requestfailed", lambda request: "/events" in request.url):
        await page.evaluate(set_hidden, True)
    chats.client.tasks.submit("heartbeat", {"text": "news"}, user=user.name).result(WAIT_S)
    await page.evaluate(set_hidden, False)
    await expect(replies(page)).to_have_text(["HI", "news"])


async def test_on_a_phone(browser: Browser, chats: Chats) -> None:
    """The menu marks a message in another thread, and nothing is wider than the screen."""
    phone = await browser.new_context(viewport={"width": 360, "height": 700}, is_mobile=True, has_touch=True)
    async with phone:
        page = await phone.new_page()
        user = await sign_in(page, chats.user(["echo"]))
        await button(page, "Show chats").tap()
        await button(page, "New chat").tap()
        await composer(page).fill("hi")
        await button(page, "Send").tap()
        await expect(replies(page)).to_have_text(["HI"])
        wide = "w" * 200
        chats.client.tasks.submit("heartbeat", {"text": f"{wide}\n\n    {wide}\n\n|{wide}|\n|-|"}, user=user.name)
        await button(page, "Show chats").tap()
        await page.get_by_role("link", name="New message").tap()
        await expect(replies(page).locator("table")).to_be_visible()
        await expect(page.get_by_label("Conversation")).to_have_js_property("scrollWidth", 360)
        await expect(button(page, "Send")).to_be_in_viewport(ratio=1)


async def test_a_message_is_neither_lost_nor_doubled(page: Page, chats: Chats) -> None:
    """A refused one returns to the composer, and one whose response is lost is stored once."""
    await sign_in(page, chats.user(["echo"]))
    await page.route("**/messages", lambda route: route.fulfill(status=429, json={"message": "too busy"}), times=1)
    await send(page, "one")
    await expect(page.get_by_role("alert")).to_have_text("Not sent: too busy")
    await expect(composer(page)).to_have_value("one")

    async def lose_response(route: Route) -> None:
        await route.fetch()
        await route.abort()

    await page.route("**/messages", lose_response, times=1)
    await page.keyboard.press("Enter")
    await send(page, "two")
    await expect(replies(page)).to_have_text(["ONE", "TWO"])


BUSY = {"code": "TooBusy", "message": "The service is busy right now.", "definite": False}


async def test_a_typed_stop_does_not_wait_for_an_earlier_message(page: Page, chats: Chats) -> None:
    user = await sign_in(page, chats.user(["agent"]))
    chats.model.hold(f"{user.name}/model/0")
    await send(page, script(user.name, WORDS))
    await expect(replies(page)).to_have_text([HALF])
    await hold_posts(page)
    await send(page, "slow")
    await send(page, "Stop!")
    await expect(page.get_by_text("Stopped.")).to_be_visible()


async def test_refused_messages_return_in_order(page: Page, chats: Chats) -> None:
    """A later message does not overtake a refused one, and the text survives a reload."""
    await sign_in(page, chats.user(["echo"]))
    posts = await hold_posts(page)
    await send(page, "one")
    await send(page, "two")
    await composer(page).fill("three")
    await (await posts.get()).fulfill(status=429, json=BUSY)
    await expect(composer(page)).to_have_value("one\n\ntwo\n\nthree")
    await expect(page.get_by_role("alert")).to_have_text("The service is busy right now.")
    await page.reload()
    await expect(composer(page)).to_have_value("one\n\ntwo\n\nthree")
    assert posts.empty()


@pytest.mark.parametrize(("again", "expected"), [("one", ["one"]), ("other", ["one", "other"])])
async def test_a_refused_message_keeps_its_id(page: Page, chats: Chats, again: str, expected: list[str]) -> None:
    """It was stored, which the page cannot see. Sending it again stores nothing, unless the user has changed it."""
    await page.route("**/events?*", lambda route: route.abort())
    user = await sign_in(page, chats.user(["echo"]))
    posts = await hold_posts(page)
    for text in ("one", again):
        await send(page, text)
        post = await posts.get()
        await post.fetch()
        await post.fulfill(status=429, json=BUSY)
        await expect(composer(page)).to_have_value(text)
    assert [each.text for each in user.events("main") if each.type == "user"] == expected


@pytest.mark.parametrize("is_refusal_first", [True, False])
async def test_a_refused_message_that_arrives_is_sent(page: Page, chats: Chats, is_refusal_first: bool) -> None:
    """The transcript overrules a refusal, so the user is not asked to repeat what has been answered."""
    await sign_in(page, chats.user(["echo"]))
    posts = await hold_posts(page)
    await send(page, "one")
    post = await posts.get()
    if is_refusal_first:
        await post.fulfill(status=429, json=BUSY)
        await expect(composer(page)).to_have_value("one")
    await page.request.fetch(post.request)
    await expect(replies(page)).to_have_text(["ONE"])
    if not is_refusal_first:
        await send(page, "two")
        await post.fulfill(status=429, json=BUSY)
        await (await posts.get()).continue_()
        await expect(replies(page)).to_have_text(["ONE", "TWO"])
    await expect(composer(page)).to_have_value("")
    await expect(page.get_by_role("alert")).to_be_hidden()


@pytest.mark.timeout(10 * WAIT_S)  # The first run downloads the proxy.
@pytest.mark.parametrize("package", [HAPROXY, NGINX], ids=lambda package: package.program)
async def test_a_reply_outlasts_a_frozen_gateway(page: Page, chats: Chats, package: Package) -> None:
    """Its stream falls silent without closing, as after a power cut. Another gateway sends the rest."""
    user = chats.user(["chat"])
    proxy = Proxy(require_program(package), chats.cluster.config_path)
    streams: list[Response] = []
    page.on("response", lambda response: streams.append(response) if "/events" in response.url else None)

    async def is_serving() -> bool:
        with suppress(Error):
            return (await page.request.get(f"http://{proxy.address}/health")).ok
        return False

    with proxy.running():
        await eventually("the proxy serves", is_serving)
        chats.model.hold(f"{user.name}/model/0")
        await page.goto(f"http://{proxy.address}/chat#token={user.token}")
        await send(page, script(user.name, WORDS))
        await expect(replies(page)).to_have_text([HALF])
        gateway = streams[-1].headers["x-instance-id"]
        with chats.frozen(gateway):
            chats.model.release(f"{user.name}/model/0")
            await expect(replies(page)).to_have_text([WHOLE])
            assert streams[-1].headers["x-instance-id"] != gateway
            await send(page, "still there?")
            await expect(replies(page)).to_have_text([WHOLE, "2: still there?"])
            await expect(page.get_by_role("status")).to_be_empty()


async def test_a_failover_in_the_middle_of_a_reply(page: Page, chats: Chats) -> None:
    """The user's owner is killed. A page on another gateway goes on, and one on the owner's waits for it."""
    user = chats.user(["chat"])
    owner = owner_of(chats.client, user.name)
    other = await page.context.new_page()
    await sign_in(page, user, owner)
    await sign_in(other, user, "w1" if owner == "w2" else "w2")
    chats.model.hold(f"{user.name}/model/0")
    await send(page, script(user.name, WORDS))
    await expect(replies(page)).to_have_text([HALF])
    with chats.killed(owner):
        await expect(page.get_by_role("status")).to_have_text("Reconnecting…")
        await send(page, "still there?")
        chats.model.release(f"{user.name}/model/0")
        await expect(replies(other)).to_have_text([WHOLE])
    await expect(replies(page)).to_have_text([WHOLE, "2: still there?"])
    await expect(page.get_by_role("status")).to_be_empty()
