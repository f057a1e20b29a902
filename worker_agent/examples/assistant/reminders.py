"""Reminders, and the times of jobs. Each is one of the user's schedules, and a state key of that name to list it by."""

import hashlib
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Annotated

from cronsim import CronSim, CronSimError
from pydantic import Field, HttpUrl

from worker_agent import App, Context, UserFacingError
from worker_agent.integrations.pydantic_ai.browser import may_open

from . import agenda, services, spending

PREFIX = "reminders/"
REMINDERS_MAX = 80
"""A user has 100 schedules, and the loops need 15."""
CALL_AGAIN_S = 300

app = App()


@dataclass(frozen=True)
class Reminder:
    """What to say, and when."""

    text: str
    line: str
    """Describes and identifies it."""
    cron: str
    by_call: bool
    is_job: bool = False
    """Whether `text` is for the agent in jobs.py to carry out."""


async def remind(
    ctx: Context,
    text: Annotated[str, Field(min_length=1, max_length=1_000)],
    at: datetime | None = None,
    in_minutes: Annotated[float, Field(gt=0, le=1e6)] | None = None,
    cron: str | None = None,
    by_call: bool = False,
) -> str:
    """Send the user a fixed text later. Give exactly one of at, in_minutes and cron.

    Args:
        text: What to tell them.
        at: Once, at this local time of the user. Leave out the offset.
        in_minutes: Once, after so many minutes.
        cron: Repeatedly, at these local times, such as "30 7 * * MON-FRI". The user is asked to approve it.
        by_call: Ring them, if they have asked for that.
    """
    if by_call and not (services.phone and await services.phone.is_linked(ctx)):
        raise UserFacingError("The user has not linked a phone number, so you cannot call them.")
    at = await check_time(ctx, at=at, in_minutes=in_minutes, cron=cron)
    if cron:
        text = one_line(text)
    line = describe("Call" if by_call else "Reminder", text, at=at, cron=cron)
    if not cron:
        await spending.allow_message(ctx, text)
    elif not await spending.is_approved(ctx, "repeat", f"Shall I repeat this until you cancel it?\n{line}"):
        return "Not scheduled: the user has not approved it."
    await save(ctx, Reminder(text=text, line=line, cron=cron or "", by_call=by_call), at)
    return line


async def schedule_job(
    ctx: Context,
    instructions: Annotated[str, Field(min_length=1, max_length=1_000)],
    at: datetime | None = None,
    in_minutes: Annotated[float, Field(gt=0, le=1e6)] | None = None,
    cron: str | None = None,
    sites: list[HttpUrl] | None = None,
) -> str:
    """Do work later, such as checking the weather, if the user approves. Give exactly one of at, in_minutes and cron.

    A job can read the web and mail, use the shell, and send the user messages and files.

    Args:
        instructions: What to do in one run, and when to tell the user. The job does not see this conversation.
        at: Once, at this local time of the user. Leave out the offset.
        in_minutes: Once, after so many minutes.
        cron: Repeatedly, at these local times, such as "30 7 * * MON-FRI".
        sites: The web sites that it will open. It cannot ask for permission later.
    """
    at = await check_time(ctx, at=at, in_minutes=in_minutes, cron=cron)
    instructions = one_line(instructions)
    line = describe("Job", instructions, at=at, cron=cron)
    shown = line
    if at and not (await agenda.read_clock(ctx)).timezone:
        shown = f"Job ({describe_delay(at - await ctx.now())}): {instructions}"  # UTC would mean nothing to the user.
    # The job takes its text for the user's words. Without this question, one hostile mail could give orders for ever.
    if not await spending.is_approved(ctx, "job", f"Shall I do this by myself?\n{shown}"):
        return "Not scheduled: the user has not approved it."
    for site in sites or ():
        if not await may_open(ctx, str(site)):
            return f"Not scheduled: the user has not allowed {site.host}."
        instructions += f"\nYou may open {site.host}."
    await save(ctx, Reminder(text=instructions, line=line, cron=cron or "", by_call=False, is_job=True), at)
    return line


async def check_time(
    ctx: Context, *, at: datetime | None, in_minutes: float | None, cron: str | None
) -> datetime | None:
    """Return the time of a new schedule, or None if it repeats. Raises UserFacingError if it cannot be added."""
    if len([each for each in (at, in_minutes, cron) if each]) != 1:
        raise UserFacingError("Give exactly one of at, in_minutes and cron.")
    if len(await ctx.state.keys(PREFIX)) >= REMINDERS_MAX:
        raise UserFacingError(f"The user already has {REMINDERS_MAX} reminders. Ask them which to cancel.")

    if in_minutes:
        at = (await ctx.now()).astimezone(UTC) + timedelta(minutes=in_minutes)
    if at:
        at = await agenda.in_user_zone(ctx, at)
        if at < await ctx.now():
            raise UserFacingError(f"That time has passed. It is now {await agenda.describe_time(ctx)}.")
    elif not (await agenda.read_clock(ctx)).timezone:
        raise UserFacingError(agenda.NO_ZONE)
    return at


def describe(kind: str, text: str, *, at: datetime | None, cron: str | None) -> str:
    """Return the line by which a reminder or a job is listed."""
    when = f"{at:%a %Y-%m-%d %H:%M %Z}" if at else in_words(cron or "")
    return f"{kind} ({when}): {one_line(text)}"


def describe_delay(delay: timedelta) -> str:
    """Return a text such as "in 2 h 30 min"."""
    hours, minutes = divmod(max(1, round(delay.total_seconds() / 60)), 60)
    days, hours = divmod(hours, 24)
    counts = {"d": days, "h": hours, "min": minutes}
    return "in " + " ".join(f"{count} {unit}" for unit, count in counts.items() if count)


def one_line(text: str) -> str:
    """Return a text as it is listed. What is approved is also stored so, because white space could hide orders."""
    return " ".join(text.split())


def in_words(cron: str) -> str:
    """Explain a cron expression, so that the user knows how often it would run before they approve it."""
    try:
        return CronSim(cron, datetime.now(UTC)).explain()
    except CronSimError, ValueError, AssertionError:
        if cron.startswith(("@", "CRON_TZ=", "TZ=")):  # Such as @daily. ctx.schedule checks these.
            return cron
        raise UserFacingError(f'{cron!r} is no cron expression, such as "30 7 * * MON-FRI".') from None


async def save(ctx: Context, reminder: Reminder, at: datetime | None = None) -> None:
    """Schedule a reminder, and list it."""
    name = name_of(reminder.line)
    clock = await agenda.read_clock(ctx)
    task = "run_job" if reminder.is_job else "send_reminder"
    await ctx.schedule(name, task, {"name": name}, at=at, cron=reminder.cron or None, timezone=clock.timezone)
    await ctx.state.put(name, vars(reminder))


async def read_all(ctx: Context) -> list[Reminder]:
    """Return the reminders that are still to come."""
    stored = [await ctx.state.get(name) for name in await ctx.state.keys(PREFIX)]
    return [Reminder(**each) for each in stored if each]


async def remove(ctx: Context, line: str) -> bool:
    """Cancel a reminder, and return whether it existed."""
    name = name_of(line)
    was_found = await ctx.state.get(name) is not None
    await ctx.state.delete(name)
    await ctx.unschedule(name)
    return was_found


async def take(ctx: Context, name: str) -> Reminder | None:
    """Return what is due, and forget it unless it repeats. Return None if it has been cancelled or paused."""
    stored = await ctx.state.get(name)
    if stored is None:
        return None
    reminder = Reminder(**stored)
    if not reminder.cron:
        await ctx.state.delete(name)
    is_paused = await spending.is_paused(ctx)
    await ctx.commit()
    if not is_paused:
        return reminder
    if not reminder.cron:  # It will not come again.
        await agenda.send(ctx, f"Skipped during the pause: {reminder.line}")
    return None


def name_of(line: str) -> str:
    """Return the name of a reminder's schedule."""
    return PREFIX + hashlib.sha256(line.encode()).hexdigest()[:16]


@app.task(priority="P2")  # By default, a recurring run would wait behind all other work.
async def send_reminder(ctx: Context, name: str) -> None:
    """Send a reminder. The user chose its time, so quiet hours do not hold it."""
    reminder = await take(ctx, name)
    if reminder is None:
        return
    text = f"Reminder: {reminder.text}"
    if reminder.by_call and services.phone:
        if await services.phone.call(ctx, text):
            return
        await agenda.add(ctx, "call_again", text, delay_s=CALL_AGAIN_S)
    await agenda.send(ctx, text)


@app.task(loop="*/5 * * * *", priority="P3")
async def call_again(ctx: Context) -> None:
    """Ring once more for the reminders whose call the user has missed."""
    missed = await agenda.take_due(ctx, "call_again")
    if missed and services.phone and not await spending.is_paused(ctx):
        await services.phone.call(ctx, "\n".join(missed))
