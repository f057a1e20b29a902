"""The loops, except `check_mail` and `call_again`. None calls the model unless something is due.

Their times are in each user's time zone, which `agenda` passes when it enables a loop, or in UTC until that is known.
"""

from datetime import timedelta
from urllib.parse import urlsplit

from worker_agent import App, Context
from worker_agent.channels import typed_text
from worker_agent.integrations.pydantic_ai.browser import Reading, read_url

from . import agenda, attachments, memory

PAGE_CHARS_MAX = 10_000
FEED_TITLES = """xml => [...new DOMParser().parseFromString(xml, "text/xml").querySelectorAll("title")]
    .map(title => title.textContent).join("\\n")"""

app = App()


@app.task(loop="*/15 * * * *", priority="P4")
async def send_held(ctx: Context) -> None:
    """Send what was held during the quiet hours. The plain texts become one message."""
    plain = []
    for text in await agenda.take_due(ctx, "send_held"):
        mark = agenda.held_markdown_key(text)
        if await ctx.state.get(mark):
            await ctx.state.delete(mark)
            await agenda.tell(ctx, text, is_markdown=True)
        else:
            plain.append(text)
    await agenda.tell(ctx, *plain)


@app.task(loop="0 * * * *")
async def morning_briefing(ctx: Context) -> None:
    """List the to-dos of the coming day, in the hour after the quiet ones."""
    clock = await agenda.read_clock(ctx)
    now = await agenda.local_time(ctx)
    todos = await agenda.take_due(ctx, "morning_briefing", is_time=now.hour == clock.quiet_until)
    await agenda.tell(ctx, *(f"Coming up: {todo}" for todo in todos))


@app.task(loop="0 */3 * * *")
async def nudge_todos(ctx: Context) -> None:
    """Name the to-dos that have become overdue."""
    todos = await agenda.take_due(ctx, "nudge_todos")
    for todo in todos:
        await agenda.remove(ctx, "morning_briefing", todo)
    if todos:  # They stay among the plans until they are cancelled.
        await ctx.state.put("overdue", [*await ctx.state.get("overdue", []), *todos])
    await agenda.tell(ctx, *(f"Overdue: {todo}" for todo in todos))


@app.task(loop="0 */2 * * *")
async def chase_replies(ctx: Context) -> None:
    """Name those who have not answered the user's mail."""
    await agenda.tell(ctx, *await agenda.take_due(ctx, "chase_replies"))


@app.task(loop="0 */12 * * *")
async def report_failures(ctx: Context) -> None:
    """Name the jobs that have failed, and the mail account and the pages whose last check has."""
    await agenda.tell(ctx, *await agenda.take_due(ctx, "report_failures"))


@app.task(loop="*/15 * * * *", priority="P4", pool="browser")
async def watch_pages(ctx: Context) -> None:
    """Send the new lines of the watched pages."""
    await watch(ctx, "watch_pages", is_feed=False)


@app.task(loop="*/30 * * * *", priority="P4", pool="browser")
async def watch_feeds(ctx: Context) -> None:
    """Send the new titles of the watched feeds."""
    await watch(ctx, "watch_feeds", is_feed=True)


@app.task(loop="*/30 * * * *", priority="P4", pool="gpt")
async def heartbeat(ctx: Context) -> None:
    """Look back at a conversation that has come to rest, and speak up if that would help."""
    threads = await agenda.take_due(ctx, "heartbeat", is_time=not await agenda.quiet_s(ctx))
    request = "Some hours have passed. If a follow-up would really help the user, write it to them."
    follow_up = await memory.think(ctx, request, await conversation(ctx, threads), tool="notify")
    await agenda.tell(ctx, follow_up, is_markdown=True)


@app.task(loop="0 * * * *", pool="gpt")
async def take_notes(ctx: Context) -> None:
    """Remember what the user has said about themselves. Only their own messages are read."""
    said = await conversation(ctx, await agenda.take_due(ctx, "take_notes"), roles=("user",))
    facts = await memory.think(ctx, "List the lasting facts about the user that MEMORY.md lacks.", said, tool="save")
    if facts:
        await memory.remember(ctx, facts)


@app.task(loop="0 */6 * * *", pool="gpt")
async def compact_memory(ctx: Context) -> None:
    """Shorten a long MEMORY.md, and keep the previous version beside it."""
    for path in await agenda.take_due(ctx, "compact_memory"):
        old = await memory.read(ctx, path)
        new = await memory.think(
            ctx, "Rewrite this in 500 words or fewer. Drop repeated and outdated facts.", old, tool="save"
        )
        if new:
            await memory.write(ctx, f"{path}.old", old)
            await memory.write(ctx, path, new)


@app.task(loop="0 0 * * *", pool="gpt")
async def daily_summary(ctx: Context) -> None:
    """Write the past day into the diary."""
    day = await conversation(ctx, await agenda.take_due(ctx, "daily_summary"))
    summary = await memory.think(ctx, "Summarize this day in a few lines.", day, tool="save")
    if summary:
        path = f"diary/{await agenda.local_time(ctx) - timedelta(hours=12):%Y-%m-%d}.md"
        await memory.write(ctx, path, summary, append=True)
        await agenda.add(ctx, "weekly_review", path)


@app.task(loop="0 0 * * 0", pool="gpt")
async def weekly_review(ctx: Context) -> None:
    """Send a review of the week's diary."""
    week = "".join([await memory.read(ctx, path) for path in await agenda.take_due(ctx, "weekly_review")])
    review = await memory.think(ctx, "Review the user's week for them: what is still open?", week, tool="notify")
    await agenda.tell(ctx, review, is_markdown=True)


@app.task(loop="0 0 1 * *")
async def tidy_workspace(ctx: Context) -> None:
    """Delete the scratch files and attachments that have not changed for a month. Come back if others are left."""
    for path in await agenda.take_due(ctx, "tidy_workspace"):
        async with ctx.workspace(hosts=[]) as workspace:
            left = await workspace.run(f"find {path} -type f ( -mtime +30 -delete -o -print )".split())
        if left.stdout:
            await agenda.add(ctx, "tidy_workspace", path)
    await ctx.transaction("forget missing attachments", attachments.forget_missing, ctx)


async def conversation(
    ctx: Context, threads: list[str], roles: tuple[str, ...] = ("user", "assistant", "notice")
) -> str:
    """Return the last day's messages in some threads, without what the user has only quoted or forwarded."""
    since_ms = 1000 * ((await ctx.now()).timestamp() - agenda.DAY_S)
    lines = []
    for thread in threads:
        for event in await ctx.threads.get(thread).events(limit=200):
            if event.type in roles and event.text and event.unix_ms >= since_ms:
                speaker = "notice" if event.is_notice else event.type
                lines.append(f"{speaker}: {typed_text(event.text)[:1_000]!r}")
    return "\n".join(lines)


async def watch(ctx: Context, loop: str, *, is_feed: bool) -> None:
    """Read the addresses on a loop's agenda, and send the lines that they did not have last time."""
    readings: dict[str, Reading | None] = {}
    for url in await ctx.state.get(loop, {}):
        try:
            readings[url] = await ctx.step("read", read_page, ctx, url, is_feed=is_feed)
        except Exception:
            readings[url] = None
    await agenda.tell(ctx, *await ctx.transaction("compare", compare, ctx, loop, readings))


async def compare(ctx: Context, loop: str, readings: dict[str, Reading | None]) -> list[str]:
    """Store what the pages say now, and return what is new. None stands for a page that could not be read."""
    seen_before = await ctx.state.get(f"{loop}/seen", {})
    seen = {}
    news: list[str] = []
    for url, reading in readings.items():
        old_lines = seen_before.get(url)
        if reading is None:
            seen[url] = old_lines
            await agenda.add(ctx, "report_failures", f"I cannot read {url}")
            continue
        await agenda.remove(ctx, "report_failures", f"I cannot read {url}")
        if reading.moved_to:
            await agenda.remove(ctx, loop, url)
            # Only the hosts are named, because a tap on the URL would follow it.
            host = urlsplit(url).hostname
            moved = f'A page that I watch on "{host}" now leads to another site, "{reading.moved_to}".'
            news.append(f"{moved} I have stopped watching it. If you trust that site, ask me to watch the page there.")
            continue
        seen[url] = reading.text.splitlines()
        if old_lines is not None:
            new_lines = [line for line in seen[url] if line.strip() and line not in old_lines]
            news += [f"New at {url}: {line[:200]!r}" for line in new_lines[:5]]
    await ctx.state.put(f"{loop}/seen", seen)
    return news


async def read_page(ctx: Context, url: str, *, is_feed: bool) -> Reading:
    """Return a page's text, or a feed's titles. Only public addresses on allowed sites can be read."""
    reading = await read_url(ctx, url, as_source=is_feed)
    if reading.moved_to:
        return reading
    text = reading.text
    if is_feed:
        async with ctx.browser.page() as page:
            text = await page.evaluate(FEED_TITLES, text)
    return Reading(text[:PAGE_CHARS_MAX])
