"""The chat page in Chromium shows all of a reply: its backslashes, its tables and its pictures."""

from __future__ import annotations

import base64

import pytest
from playwright.async_api import FilePayload, Locator, Page, expect

from tests.support.chat_page import button, replies, send, sign_in
from tests.support.markdown_cases import PARAGRAPHS
from tests.support.servers.scripted_model import script
from tests.support.threads import Chats

pytestmark = [pytest.mark.full, pytest.mark.asyncio(loop_scope="module")]

CELLS_BY_ROW = {
    "| `ls | wc` | counts files |": ["ls | wc", "counts files"],
    "| or | `a || b`, ``c|`d`` |": ["or", "a || b, c|`d"],
    "`a|b` | no outer pipes": ["a|b", "no outer pipes"],
    r"| `a \| b` | c \| d |": ["a | b", "c | d"],
    r"| `a \| b | c` | both |": ["a | b | c", "both"],
    r"| $|x|$ | \(P(a|b)\) |": ["$|x|$", r"\(P(a|b)\)"],
    "| $5 | $10 | **surplus** | more |": ["$5", "$10 | surplus | more"],
    "| a | b | |": ["a", "b"],
    "| ` | a stray ` |": ["`", "a stray `"],
    r"| `\` | C:\data\*.txt |": ["\\", r"C:\data\*.txt"],
    r"|C:\data\|5|": ["C:\\data\\", "5"],
    "| short |": ["short", ""],
}
GIF = base64.b64decode("R0lGODlhAQABAIAAAAAAAP///yH5BAEAAAAALAAAAAABAAEAAAIBRAA7")
PHONE = {"width": 360, "height": 700}
HINT = "Scroll sideways for more columns"


async def show(page: Page, chats: Chats, text: str) -> Locator:
    """Have the agent say a text to a new user, and return the reply."""
    user = await sign_in(page, chats.user(["echo"]))
    chats.client.tasks.submit("heartbeat", {"text": text}, user=user.name)
    await expect(replies(page)).to_be_visible()
    return replies(page)


async def test_paths_and_patterns_keep_every_character(page: Page, chats: Chats) -> None:
    """Escapes, emphasis and formulas still work beside them."""
    reply = await show(page, chats, "\n\n".join(case.source for case in PARAGRAPHS))
    assert await reply.locator("p").all_inner_texts() == [case.shown for case in PARAGRAPHS]
    await expect(reply.get_by_role("link")).to_have_text([r"C:\_temp"])


@pytest.mark.parametrize(("opening", "prefix"), [("", ""), ("> 1. Steps\n>\n", ">    ")], ids=["alone", "nested"])
async def test_a_row_keeps_all_of_its_text(page: Page, chats: Chats, opening: str, prefix: str) -> None:
    """A pipe in code or in a formula divides no cell, and the last column takes surplus cells."""
    lines = ["| a | b |", "|-|-|", *CELLS_BY_ROW]
    reply = await show(page, chats, opening + "\n".join(prefix + line for line in lines))
    rows = await reply.locator("tbody tr").all()
    assert [await row.get_by_role("cell").all_inner_texts() for row in rows] == list(CELLS_BY_ROW.values())


async def expect_cue(page: Page, *, hint: bool, faded: list[str]) -> None:
    """Wait until the table has or lacks its hint, and exactly these edges are faded."""
    has_cue = """([text, hint, faded]) => {
        const frame = document.querySelector("scrolling-table");
        const style = getComputedStyle(frame.firstElementChild);
        const edges = ["left", "right"].filter((side) => style.getPropertyValue(`--fade-${side}`));
        return getComputedStyle(frame, "::before").content.includes(text) === hint && `${edges}` === `${faded}`;
    }"""
    await page.wait_for_function(has_cue, arg=[HINT, hint, faded])


@pytest.mark.parametrize(("word", "start", "end"), [("Column", "left", "right"), ("עמודות", "right", "left")])
async def test_a_wide_table_shows_that_it_has_more(page: Page, chats: Chats, word: str, start: str, end: str) -> None:
    """The cue follows the screen's width, the scrolling, and the direction of the text."""
    reply = await show(page, chats, f"| {word} " * 7 + "|\n" + "|-" * 7 + "|\n" + "| 1 " * 7 + "|")
    await expect_cue(page, hint=False, faded=[])
    await page.set_viewport_size(PHONE)
    await expect_cue(page, hint=True, faded=[end])
    last_cell = reply.get_by_role("cell").last
    await expect(last_cell).not_to_be_in_viewport()
    await last_cell.scroll_into_view_if_needed()
    await expect_cue(page, hint=True, faded=[start])


async def test_a_table_that_grows_in_a_stream_gets_its_cue(page: Page, chats: Chats) -> None:
    """It fits the screen until its last row arrives."""
    await page.set_viewport_size(PHONE)
    user = await sign_in(page, chats.user(["chat"]))
    chats.model.hold(f"{user.name}/model/0")
    await send(page, script(user.name, "| a | b |\n|-|-|\n" + "| 1 | 2 |\n" * 5 + f"| `3 | 4` | {'w' * 60} |"))
    await expect(replies(page).get_by_role("cell").first).to_be_visible()
    await expect_cue(page, hint=False, faded=[])
    chats.model.release(f"{user.name}/model/0")
    await expect(replies(page).get_by_role("row").last.get_by_role("cell")).to_have_text(["3 | 4", "w" * 60])
    await expect_cue(page, hint=True, faded=["right"])


async def send_picture(page: Page, chats: Chats) -> None:
    await sign_in(page, chats.user(["echo"]))
    await page.locator("input[type=file]").set_input_files(
        FilePayload(name="Zoë 1.gif", mimeType="image/gif", buffer=GIF)
    )
    await send(page, "look")
    await expect(replies(page)).to_be_visible()


async def test_a_picture_is_downloaded_under_its_name(page: Page, chats: Chats) -> None:
    """It stays in view."""
    await send_picture(page, chats)
    picture = page.get_by_alt_text("Zoë 1.gif")
    await expect(picture).to_be_visible()
    async with page.expect_download() as started:
        await button(page, "Zoë 1.gif").click()
    download = await started.value
    assert download.suggested_filename == "Zoë 1.gif"
    assert (await download.path()).read_bytes() == GIF
    await expect(picture).to_be_visible()


async def test_trying_again_shows_a_picture(page: Page, chats: Chats) -> None:
    """It downloads nothing, and the button keeps the focus."""
    downloads = []
    page.on("download", lambda download: downloads.append(download))
    await page.route("**/attachments/**", lambda route: route.abort())
    await send_picture(page, chats)
    retry = page.get_by_role("button", name="try again")
    await expect(retry).to_be_visible()
    await page.unroute("**/attachments/**")
    await retry.press("Enter")
    await expect(page.get_by_alt_text("Zoë 1.gif")).to_have_js_property("naturalWidth", 1)
    await expect(button(page, "Zoë 1.gif")).to_be_focused()
    assert downloads == []
