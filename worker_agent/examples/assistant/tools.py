"""What the model can do. It sees each function's name, docstring and parameters after `ctx`."""

from collections.abc import Awaitable, Callable
from datetime import datetime
from importlib.util import find_spec
from typing import Annotated
from zoneinfo import ZoneInfo

from pydantic import Field, HttpUrl

from worker_agent import Context

from . import agenda, mail, memory

SHELL_HOSTS = ["pypi.org", "files.pythonhosted.org"]
"""With the whole internet, a command that a stranger has suggested could send mail, or upload the user's files."""
OUTPUT_CHARS_MAX = 10_000
PLANS = "send_reminders", "nudge_todos", "morning_briefing", "watch_pages", "watch_feeds"
FEED_TITLES = """xml => [...new DOMParser().parseFromString(xml, "text/xml").querySelectorAll("title")]
    .map(title => title.textContent).join("\\n")"""

Tool = Callable[..., Awaitable[str]]
Hour = Annotated[int, Field(ge=0, le=23)]


async def available(ctx: Context) -> list[Tool]:
    """Return the tools that are set up for this user."""
    tools: list[Tool] = [memory.remember, memory.current_time, shell, set_clock, remind, add_todo, list_plans, cancel]
    if find_spec("playwright"):
        tools += [browse, watch]
    if await ctx.state.get("mail/account"):
        tools += [mail.read_mail, mail.send_mail]
    return tools


async def shell(ctx: Context, command: str) -> str:
    """Run a bash command in your workspace. Of the internet, it reaches only PyPI."""
    async with ctx.workspace(hosts=SHELL_HOSTS) as workspace:
        argv = ["bash", "-c", command]
        result = await ctx.step("shell", workspace.run, argv, timeout_s=60, output_bytes_max=OUTPUT_CHARS_MAX)
    await agenda.add(ctx, "tidy_workspace", "scratch")
    return f"{result.stdout}{result.stderr}[exit status {result.exit_status}]"


async def browse(ctx: Context, url: HttpUrl) -> str:
    """Return the text of a web page."""
    return await ctx.step("browse", read_page, ctx, str(url))


async def watch(ctx: Context, url: HttpUrl, is_feed: bool = False) -> str:
    """Tell the user whenever a web page, or an RSS or Atom feed, has something new."""
    await agenda.add(ctx, "watch_feeds" if is_feed else "watch_pages", str(url))
    return "Watching."


async def set_clock(ctx: Context, timezone: str, quiet_from: Hour = 22, quiet_until: Hour = 8) -> str:
    """Set the user's IANA time zone, and the hours in which only reminders may disturb them."""
    clock = {"timezone": ZoneInfo(timezone).key, "quiet_from": quiet_from, "quiet_until": quiet_until}
    await ctx.state.put("clock", clock)
    for loop in ("daily_summary", "weekly_review", "tidy_workspace"):  # They run by the user's calendar.
        await agenda.save(ctx, loop, await ctx.state.get(loop, {}))
    return "Set."


async def remind(ctx: Context, text: str, at: datetime) -> str:
    """Remind the user of something at a local time."""
    await agenda.add(ctx, "send_reminders", f"Reminder for {at:%d %b %H:%M}: {text}", await seconds_until(ctx, at))
    return "Reminder set."


async def add_todo(ctx: Context, text: str, due: datetime) -> str:
    """Add a to-do. The user hears of it on the morning before it is due, and again if it is not cancelled by then."""
    entry, delay_s = f"{text} (due {due:%d %b %H:%M})", await seconds_until(ctx, due)
    await agenda.add(ctx, "morning_briefing", entry, delay_s - agenda.DAY_S)
    await agenda.add(ctx, "nudge_todos", entry, delay_s)
    return "Added."


async def list_plans(ctx: Context) -> str:
    """List the reminders, to-dos and watched pages."""
    return "\n".join({entry: None for loop in PLANS for entry in await ctx.state.get(loop, {})}) or "None."


async def cancel(ctx: Context, line: str) -> str:
    """Remove one line of list_plans, because it is done or no longer wanted."""
    was_found = [await agenda.remove(ctx, loop, line) for loop in PLANS]
    return "Removed." if any(was_found) else "There is no such line."


async def seconds_until(ctx: Context, time: datetime) -> float:
    """Return the seconds until a time, which is in the user's zone unless it names one."""
    now = await agenda.local_time(ctx)
    return time.replace(tzinfo=time.tzinfo or now.tzinfo).timestamp() - now.timestamp()


async def read_page(ctx: Context, url: str, is_feed: bool = False) -> str:
    """Return a page's text, or a feed's titles. Only public addresses can be read."""
    async with ctx.browser.page() as page:
        response = await (page.request.get(url) if is_feed else page.goto(url))
        if not response or not response.ok:
            raise ConnectionError(f"{url} returned HTTP {response and response.status}")
        text = await (page.evaluate(FEED_TITLES, await response.text()) if is_feed else page.inner_text("body"))
    return str(text)[:OUTPUT_CHARS_MAX]
