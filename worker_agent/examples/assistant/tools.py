"""What the model can do. It sees each function's name, docstring and parameters after `ctx`."""

import mimetypes
from contextlib import suppress
from datetime import datetime
from pathlib import PurePosixPath
from typing import Annotated, Any
from zoneinfo import ZoneInfo

from pydantic import Field, HttpUrl
from pydantic_ai import RunContext, ToolDefinition

from worker_agent import Context, CoordinatorError, File, UserFacingError
from worker_agent.channels import Phone
from worker_agent.integrations.pydantic_ai.browser import may_open
from worker_agent.integrations.pydantic_ai.tools import HandlerTool

from . import agenda, attachments, mail, memory, reminders, services, spending

SHELL_HOSTS = ["pypi.org", "files.pythonhosted.org"]
"""With the whole internet, a command that a stranger has suggested could send mail, or upload the user's files."""
OUTPUT_CHARS_MAX = 10_000
FILE_BYTES_MAX = 20 << 20
"""That of a message."""
PLANS = ("nudge_todos", "morning_briefing", "watch_pages", "watch_feeds")

Hour = Annotated[int, Field(ge=0, le=23)]


async def shell(ctx: Context, command: str) -> str:
    """Run a bash command in your workspace. Of the internet, it reaches only PyPI."""
    await attachments.remove_deleted(ctx)
    async with ctx.workspace(hosts=SHELL_HOSTS) as workspace:
        with suppress(OSError):  # A command may have put a file in the directory's place.
            await workspace.write("scratch/.keep", "", append=True)
        argv = ["bash", "-c", command]
        try:
            result = await ctx.step("shell", workspace.run, argv, timeout_s=60, output_bytes_max=OUTPUT_CHARS_MAX)
        except CoordinatorError as error:  # As on a machine without a sandbox.
            raise UserFacingError(f"The command has failed: {error}") from None
    await agenda.add(ctx, "tidy_workspace", "scratch")
    return f"{result.stdout}{result.stderr}[exit status {result.exit_status}]"


async def send_file(ctx: Context, path: str) -> str:
    """Send the user a file from your workspace, such as "scratch/chart.png". SMS shows only its name."""
    file = await read_file(ctx, path)
    await spending.allow_message(ctx, file.filename)
    if ctx.thread and ctx.thread.id != Phone.name:
        await ctx.thread.say("", [file], is_notice=True)
        return "Sent."
    threads = await agenda.send(ctx, "", [file])
    return f"This conversation cannot show files, so it was sent to these chats: {', '.join(threads)}."


async def read_file(ctx: Context, path: str) -> File:
    """Return a file of the workspace as an attachment. Neither a path nor a link can lead out of the workspace."""
    await attachments.remove_deleted(ctx)
    async with ctx.workspace() as workspace:
        try:
            content = await workspace.read(path, bytes_max=FILE_BYTES_MAX)
        except OSError as error:
            raise UserFacingError(f"The file cannot be sent: {error}") from None
    if not content:  # Telegram would refuse it.
        raise UserFacingError("The file cannot be sent: it is empty.")
    name = PurePosixPath(path).name
    media_type, compression = mimetypes.guess_type(name)
    if compression or not media_type:
        media_type = "application/octet-stream"
    return File(content, media_type, name)


async def search_conversations(ctx: Context, words: str) -> list[dict[str, str]] | str:
    """Find the messages that contain all of a few words, in all your conversations with the user, however old."""
    found = await ctx.threads.search(words)
    if not found.matches:
        return "No message has all of these words."
    zone = (await agenda.local_time(ctx)).tzinfo
    return [
        {
            "time": f"{datetime.fromtimestamp(each.unix_ms / 1000, zone):%Y-%m-%d %H:%M}",
            "from the user" if each.type == "user" else "shown to the user": each.excerpt,
        }
        for each in found.matches
    ]


async def watch(ctx: Context, url: HttpUrl, is_feed: bool = False) -> str:
    """Tell the user whenever a web page, or an RSS or Atom feed, has something new, if they approve."""
    if not await may_open(ctx, str(url)):  # A URL can carry a secret to its host.
        return "Not watching: the user has not allowed that site."
    if not await spending.is_approved(ctx, "watch", f"Shall I write to you whenever this changes?\n{url}"):
        return "Not watching: the user has not approved it."
    await agenda.add(ctx, "watch_feeds" if is_feed else "watch_pages", str(url))
    return "Watching."


async def set_clock(
    ctx: Context, timezone: str, quiet_from: Hour | None = None, quiet_until: Hour | None = None
) -> str:
    """Set the user's IANA time zone, and perhaps the hours in which only reminders may disturb them."""
    try:
        zone = ZoneInfo(timezone)
    except LookupError, ValueError, OSError:
        raise UserFacingError(f"{timezone!r} is no IANA time zone, such as Europe/Oslo.") from None
    old = await agenda.read_clock(ctx)
    clock = agenda.Clock(
        timezone=zone.key,
        quiet_from=old.quiet_from if quiet_from is None else quiet_from,
        quiet_until=old.quiet_until if quiet_until is None else quiet_until,
    )
    await ctx.state.put("clock", vars(clock))

    # What runs by the user's calendar travels with them.
    for loop in ("daily_summary", "weekly_review", "tidy_workspace"):
        await agenda.save(ctx, loop, await ctx.state.get(loop, {}))
    for reminder in await reminders.read_all(ctx):
        if reminder.cron:
            await reminders.save(ctx, reminder)
    return f"It is now {await agenda.describe_time(ctx)}."


async def add_todo(ctx: Context, text: Annotated[str, Field(max_length=1_000)], due: datetime) -> str:
    """Add a to-do. The user hears of it on the morning before it is due, and again if it is not cancelled by then."""
    due = await agenda.in_user_zone(ctx, due)
    await spending.allow_message(ctx, text)
    entry = f"{reminders.one_line(text)} (due {due:%d %b %H:%M})"
    delay_s = due.timestamp() - (await ctx.now()).timestamp()
    await agenda.add(ctx, "morning_briefing", entry, delay_s=delay_s - agenda.DAY_S)
    await agenda.add(ctx, "nudge_todos", entry, delay_s=delay_s)
    return "Added."


async def list_plans(ctx: Context) -> str:
    """List the reminders, jobs, to-dos and watched pages."""
    lines = sorted(each.line for each in await reminders.read_all(ctx))
    for key in ("overdue", *PLANS):
        lines += [entry for entry in await ctx.state.get(key, {}) if entry not in lines]
    return "\n".join(lines) or "None."


async def cancel(ctx: Context, line: str) -> str:
    """Remove one line of list_plans, because it is done or no longer wanted."""
    was_found = [await agenda.remove(ctx, loop, line) for loop in PLANS]
    was_found.append(await reminders.remove(ctx, line))
    overdue = await ctx.state.get("overdue", [])
    if line in overdue:
        await ctx.state.put("overdue", [each for each in overdue if each != line])
        was_found.append(True)
    return "Removed." if any(was_found) else "There is no such line. Copy it exactly from list_plans."


def may_change_something(tool: ToolDefinition) -> bool:
    """Return whether a tool belongs to an MCP server, which has not declared that it only reads."""
    metadata = tool.metadata or {}
    return "annotations" in metadata and not (metadata["annotations"] or {}).get("readOnlyHint")


def needs_approval(_run: RunContext[Any], tool: ToolDefinition, _arguments: dict[str, Any]) -> bool:
    """Return whether the user must approve a call of a connection's tool."""
    return may_change_something(tool)


TOOLS: list[HandlerTool] = [
    memory.remember,
    search_conversations,
    shell,
    send_file,
    set_clock,
    reminders.remind,
    reminders.schedule_job,
    add_todo,
    list_plans,
    cancel,
    mail.read_mail,
    mail.read_more_mail,
    mail.send_mail,
]
if services.has_browser:
    TOOLS.append(watch)
