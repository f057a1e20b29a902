"""The gateway's chat page in Chromium. The last test kills a worker."""

from __future__ import annotations

import asyncio
import base64
from collections.abc import AsyncIterator, Iterator
from dataclasses import replace
from pathlib import Path

import pytest
import pytest_asyncio
from playwright.async_api import Browser, FilePayload, Locator, Page, Route, async_playwright, expect

from coordinator.common.config.settings import ClusterConfig
from coordinator.dev.ports import free_ports
from coordinator.features.threads.calls import File
from coordinator.features.threads.links import create_link
from tests.support.owners import owner_of
from tests.support.servers.scripted_model import call, script
from tests.support.threads import Chats, User, chat_cluster
from tests.support.waiting import WAIT_S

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


async def send(page: Page, text: str) -> None:
    await composer(page).fill(text)
    await page.keyboard.press("Enter")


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


async def test_it_does_not_start_in_the_thread_of_a_channel(page: Page, chats: Chats) -> None:
    """That thread is only listed, although it is the latest."""
    user = chats.user(["echo"])
    chats.client.threads.post("echo", "spoken", user=user.name, thread="phone")
    await sign_in(page, user)
    await expect(page.get_by_role("link", name="spoken")).to_be_visible()
    assert page.url.endswith("#thread=main")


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

    page.on("dialog", lambda dialog: dialog.accept("Norway"))
    await button(page, "Rename chat").click()
    await expect(page).to_have_title("Norway")
    await button(page, "Delete chat").click()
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
