"""The user's clock, what each loop has to do for them, and how the assistant speaks first.

A loop's agenda is one value in `ctx.state`: its entries, each with the Unix time at which it is due. The loop is on
only while it has entries, so an idle user runs no task. If two tasks change one agenda at once, the later runs again.
"""

import hashlib
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from zoneinfo import ZoneInfo

from worker_agent import Context, File, UserFacingError
from worker_agent.channels import Phone, linked_threads, reachable_threads

from . import spending

HOUR_S = 3_600
DAY_S = 86_400
DELAYS_AFTER_MESSAGE_S = {"take_notes": HOUR_S, "heartbeat": 2 * HOUR_S, "daily_summary": 0}
POSTPONEMENT_S_MIN = 600
"""Moving three schedules by a few seconds would slow down every turn of a conversation."""
NO_ZONE = "The user's time zone is unknown. Ask them where they are, and call set_clock."


@dataclass(frozen=True)
class Clock:
    """A user's time zone, and the hours in which only reminders may disturb them."""

    timezone: str = ""
    """Empty until the user has named one. UTC stands in for it."""
    quiet_from: int = 22
    quiet_until: int = 8


async def read_clock(ctx: Context) -> Clock:
    """Return the user's settings."""
    return Clock(**await ctx.state.get("clock", {}))


async def local_time(ctx: Context) -> datetime:
    """Return the time in the user's zone."""
    clock = await read_clock(ctx)
    return (await ctx.now()).astimezone(ZoneInfo(clock.timezone or "UTC"))


async def describe_time(ctx: Context) -> str:
    """Return the time for a model, which cannot work out the day of the week."""
    clock = await read_clock(ctx)
    now = (await ctx.now()).astimezone(ZoneInfo(clock.timezone or "UTC"))
    return f"{now:%A %Y-%m-%d %H:%M} {clock.timezone or 'UTC (time zone not set)'}"


async def in_user_zone(ctx: Context, time: datetime) -> datetime:
    """Return a time in the user's zone. One without an offset is read in that zone, so the zone must be known."""
    clock = await read_clock(ctx)
    if not clock.timezone and not time.tzinfo:
        raise UserFacingError(NO_ZONE)
    zone = ZoneInfo(clock.timezone or "UTC")
    # By way of UTC, a time that the start of daylight saving skips becomes the real one an hour later.
    return time.replace(tzinfo=time.tzinfo or zone).astimezone(UTC).astimezone(zone)


async def note_message(ctx: Context, thread: str) -> None:
    """Plan what follows a conversation. Later messages postpone it, so it costs its model calls only once."""
    if thread != Phone.name:  # Nobody would hear what is said there after the call.
        await ctx.state.put("thread", thread)
    now = await ctx.now()
    for loop, delay_s in DELAYS_AFTER_MESSAGE_S.items():
        entries = await ctx.state.get(loop, {})
        due_s = now.timestamp() + delay_s
        if due_s >= entries.get(thread, 0) + POSTPONEMENT_S_MIN:
            await save(ctx, loop, entries | {thread: due_s}, now=now)
    if await ctx.state.get("call_again"):  # The user is back, and has seen the reminder in writing.
        await save(ctx, "call_again", {})


async def add(ctx: Context, loop: str, entry: str, *, delay_s: float = 0) -> None:
    """Give a loop something to do. An equal entry is replaced."""
    entries = await ctx.state.get(loop, {})
    now = await ctx.now()
    entries[entry] = now.timestamp() + delay_s
    await save(ctx, loop, entries, now=now)


async def remove(ctx: Context, loop: str, entry: str) -> bool:
    """Remove an entry, and return whether it was there."""
    entries = await ctx.state.get(loop, {})
    if entry not in entries:
        return False
    del entries[entry]
    await save(ctx, loop, entries)
    return True


async def take_due(ctx: Context, loop: str, *, is_time: bool = True) -> list[str]:
    """Remove and return the entries that are due, or none unless `is_time`. Commit, so that no other run gets them."""
    entries = await ctx.state.get(loop, {})
    now_s = (await ctx.now()).timestamp()
    due = [entry for entry in sorted(entries, key=entries.get) if is_time and entries[entry] <= now_s]
    await save(ctx, loop, {entry: due_s for entry, due_s in entries.items() if entry not in due})
    await ctx.commit()
    return due


async def save(ctx: Context, loop: str, entries: dict[str, float], *, now: datetime | None = None) -> None:
    """Store an agenda, and turn its loop on or off. Passing `now` saves a step."""
    await ctx.state.put(loop, entries)
    if not entries:
        await ctx.unschedule(loop)
        return
    first_due_s = min(entries.values())
    now = now or await ctx.now()
    if first_due_s > now.timestamp() + HOUR_S:
        await ctx.schedule(loop, loop, at=datetime.fromtimestamp(first_due_s - 60, UTC))  # That run enables it again.
    else:
        clock = await read_clock(ctx)
        await ctx.enable_loop(loop, timezone=clock.timezone or "UTC")


async def quiet_s(ctx: Context) -> int:
    """Return how long the user's quiet hours still last, or 0 outside them."""
    clock = await read_clock(ctx)
    if not clock.timezone:  # The night of UTC may be their afternoon.
        return 0
    now = await local_time(ctx)
    hours_left = (clock.quiet_until - now.hour) % 24
    is_quiet = 0 < hours_left <= (clock.quiet_until - clock.quiet_from) % 24
    return hours_left * HOUR_S - now.minute * 60 - now.second if is_quiet else 0


async def tell(ctx: Context, *lines: str, is_markdown: bool = False) -> None:
    """Send some lines as one message. In quiet hours, hold it."""
    text = "\n".join(lines)
    if not text:
        return
    delay_s = await quiet_s(ctx)
    if delay_s:
        await add(ctx, "send_held", text, delay_s=delay_s)
        if is_markdown:
            await ctx.state.put(held_markdown_key(text), True)
        return
    await send(ctx, text, is_markdown=is_markdown)


def held_markdown_key(text: str) -> str:
    """Return the state key that marks a held message as Markdown."""
    return f"held_markdown/{hashlib.sha256(text.encode()).hexdigest()[:16]}"


async def send(ctx: Context, text: str, files: Sequence[File] = (), *, is_markdown: bool = False) -> list[str]:
    """Send a message where the user last wrote, and return the threads that have got it. A model writes Markdown."""
    await ctx.commit()  # A conflict after the message would be too late.
    last = await ctx.state.get("thread", "main")
    linked = [each.id for each in await linked_threads(ctx)]
    if last not in linked:
        is_deleted = not await ctx.threads.get(last).events(limit=1)
        if is_deleted:  # A message would bring it back.
            last = (await reachable_threads(ctx))[-1].id
    # The chat page may be closed, so a channel gets it too.
    threads = [last] if last in linked else [*linked[:1], last]
    if await spending.is_paused(ctx):
        threads = ["main"]  # That costs nothing, and the chat page shows it.
    for thread in threads:
        # It may quote a mail or a page, so the model must not take it for its own words.
        await ctx.threads.get(thread).say(text, files, is_notice=True, is_markdown=is_markdown)
    return threads
