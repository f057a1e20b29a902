"""The tasks that decide who is on the line: `route` finds the user, and `answer` and `enrol` run as that user."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any

from coordinator.apps.threads.model import CHANNEL_DEADLINE_S, PHONE_THREAD, channel_task
from coordinator.common.model.errors import (
    QueueFull,
    QuotaExceeded,
    TaskError,
    TaskFinished,
    TaskNotFound,
    UserErased,
    UserSuspended,
)
from coordinator.common.model.keys import STRANGERS_USER
from worker_agent.channels.common import now_ms, submit_detached
from worker_agent.channels.directory import Directory, Entry
from worker_agent.channels.links import CODE_TTL_S, Links, linked_threads
from worker_agent.channels.phone import pins
from worker_agent.channels.phone.model import CODE_DIGITS, CallEvent, Decision, Progress, Stage, Verdict, Waiter
from worker_agent.channels.phone.seal import Seal
from worker_agent.sdk.context import Context, current_context
from worker_agent.sdk.internals import Internals

DEADLINE_S = 30
"""The deadline of each task whose result a caller waits for."""
CALL_BACK_DELAY_S = 6
"""The delay before a number is called back, in which the caller hears the announcement and hangs up."""
RECONNECTIONS_MAX = 5
STABLE_MS = 30_000
"""How long a connection must last to reset the count of reconnections. Over `RECONNECTIONS_MAX` of them end a call."""
RINGS_KEY = f"channels/rings/{PHONE_THREAD}"
"""The state key for the number of inbound calls that a user has paid for since their PIN was last right."""
REFUSALS = (UserErased, UserSuspended, QuotaExceeded, QueueFull, TaskError)
"""What `ask` raises if the user's task is not accepted, or does not succeed."""

HELLO = "Hello. How can I help?"
PIN_IS_SET = "Your PIN is set. How can I help?"
RECONNECTED = "Sorry, the line dropped for a moment."
UNLINKED = "Your earlier phone link has ended."
LOCK_NOTICE = (
    "Somebody has called from your number and keyed in too many wrong PINs, so calls are now locked. "
    "To unlock them, link your phone again and choose a new PIN."
)
_SOCKET_KEY = "channels/socket/phone"
"""The state key that records which WebSocket has used the latest ticket.

It is not in `Line`, which `answer` may be writing meanwhile.
"""

PlaceCall = Callable[[Context, str, Progress], Awaitable[bool]]


@dataclass(frozen=True)
class Line:
    """What is stored with a user about their calls. Unlinking deletes it."""

    pin_hash: str
    wrong_pins: int = 0
    call_id: str = ""
    """Twilio's id of the latest call in which the PIN was right."""
    after: int = 0
    """The length of the phone thread when the call `call_id` was first connected."""
    connected_ms: int = 0
    reconnections: int = 0

    @property
    def is_locked(self) -> bool:
        """Whether no PIN is accepted."""
        return self.wrong_pins >= pins.WRONG_PINS_MAX


class PhoneLinks(Links):
    """Links whose codes can be keyed in."""

    def new_code(self) -> str:
        """Return a random link code of `CODE_DIGITS` digits."""
        return f"{secrets.randbelow(10**CODE_DIGITS):0{CODE_DIGITS}d}"

    async def unlink(self, ctx: Context) -> None:
        """Unlink the user's number, and end any call. The thread stays."""
        line = await self.read_line(ctx)
        await super().unlink(ctx)
        if line:
            await self.end_calls(ctx)

    async def end_calls(self, ctx: Context) -> None:
        """Delete the PIN, and disconnect whoever has called with it."""
        await ctx.state.delete(self.details_key)
        await ctx.state.delete(_SOCKET_KEY)
        await ctx.commit()
        # A gateway asks `admit` again before it speaks a message that belongs to no turn.
        await ctx.threads.get(PHONE_THREAD).say(UNLINKED)

    async def read_line(self, ctx: Context) -> Line | None:
        """Return what is stored about the calls of a linked user."""
        stored = await ctx.state.get(self.details_key)
        return Line(**stored) if stored else None

    async def write_line(self, ctx: Context, line: Line) -> None:
        """Store the user's PIN hash and call state."""
        await ctx.state.put(self.details_key, line)


class Switchboard:
    """The task `route`. It runs as the directory user of the caller's number, so it can read that entry itself."""

    def __init__(self, directory: Directory, digits: Seal) -> None:
        self._directory = directory
        self._digits = digits

    async def route(self, ctx: Context, event: CallEvent) -> Verdict:
        """Decide what becomes of a call."""
        if event.stage is Stage.ENDED:
            await _tell(ctx, event.waiter, is_on_line=False)
            return Verdict(Decision.HANG_UP)
        try:
            verdict = await self._decide(ctx, event)
            if verdict.decision is Decision.CONNECT and event.stage is not Stage.DISCONNECTED:
                await _start_meter(ctx, event, verdict)
        except REFUSALS as error:
            ctx.log.warning("refused a call: %s", error)
            return Verdict(Decision.REJECT if event.stage is Stage.RINGING else Decision.HANG_UP)
        return verdict

    async def _decide(self, ctx: Context, event: CallEvent) -> Verdict:
        if event.stage is Stage.RINGING:
            return await self._pick_up(ctx, event)
        if event.stage is Stage.REPEATED:
            return await self._enrol(ctx, event)
        if event.is_code:
            return await self._redeem_code(ctx, event)
        return await self._pass_on(ctx, event)

    async def _pick_up(self, ctx: Context, event: CallEvent) -> Verdict:
        """Take a call if the number's user pays for its first minute, or else the allowance of all strangers."""
        stored = await ctx.state.get(self._directory.state_key(event.number))
        if stored:
            with suppress(UserErased):
                verdict = await ask(ctx, Entry(**stored), "ring", {"event": event})
                if verdict:
                    return Verdict.from_json(verdict)
        if await ask(ctx, Entry(STRANGERS_USER, await now_ms(ctx)), "pay", {"number": event.number}):
            return Verdict(Decision.ASK_PIN)
        ctx.log.warning("rejected a stranger's call over budget; see `clusterctl quota show %s`", STRANGERS_USER)
        return Verdict(Decision.REJECT)

    async def _pass_on(self, ctx: Context, event: CallEvent) -> Verdict:
        stored = await ctx.state.get(self._directory.state_key(event.number))
        if stored:
            with suppress(UserErased):
                return Verdict.from_json(await ask(ctx, Entry(**stored), "answer", {"event": event}))
        # A stranger hears the same as a user who has mistyped.
        return Verdict(Decision.WRONG if event.stage is Stage.KEYED else Decision.HANG_UP)

    async def _redeem_code(self, ctx: Context, event: CallEvent) -> Verdict:
        """Call the number back. The caller could have forged it, to take it from its owner or to have it rung."""
        entry = await self._directory.take(ctx, self._digits.open(event.sealed_digits, str))
        if entry is None or await now_ms(ctx) > entry.since_ms + 1000 * CODE_TTL_S:
            return Verdict(Decision.WRONG)
        arguments = {"number": event.number, "since_ms": entry.since_ms}
        task = channel_task(PHONE_THREAD, "call_back")
        await submit_detached(ctx, task, arguments, user=entry.user, since_ms=entry.since_ms)
        return Verdict(Decision.CALLING_BACK)

    async def _enrol(self, ctx: Context, event: CallEvent) -> Verdict:
        number_key = self._directory.state_key(event.number)
        holder = await ctx.state.get(number_key)
        if holder and holder["user"] != event.user:
            with suppress(UserErased):
                if await ask(ctx, Entry(**holder), "address", {}) == event.number:
                    return Verdict(Decision.TAKEN)
        entry = Entry(event.user, event.since_ms)
        verdict = Verdict.from_json(await ask(ctx, entry, "enrol", {"event": event}))
        await ctx.state.put(number_key, entry)
        return verdict


class Receptionist:
    """The tasks that run as the user. Each is serial, so PINs cannot be tried in parallel."""

    def __init__(self, links: PhoneLinks, digits: Seal, place_call: PlaceCall) -> None:
        self._links = links
        self._digits = digits
        self._place_call = place_call

    async def call_back(self, ctx: Context, number: str, since_ms: int) -> None:
        """Call a number from which the user's link code was keyed in, so that they can choose a PIN."""
        await ctx.sleep(CALL_BACK_DELAY_S)
        await self._place_call(ctx, number, Progress(Stage.CALLED_BACK, user=ctx.user, since_ms=since_ms))

    async def enrol(self, ctx: Context, event: CallEvent) -> Verdict:
        """Link a number with a new PIN, and connect its call."""
        pin_hash = await ctx.step("hash", self._hash, event.sealed_digits)
        if await self._links.read_line(ctx):
            await self._links.end_calls(ctx)
        await self._links.replace(ctx, event.number, event.since_ms)
        return await self._connect(ctx, Line(pin_hash), event, PIN_IS_SET)

    async def answer(self, ctx: Context, event: CallEvent) -> Verdict:
        """Connect a call whose PIN is right, or was right before its connection broke."""
        link = await self._links.read(ctx)
        line = await self._links.read_line(ctx)
        if link is None or line is None or link.address != event.number:
            return Verdict(Decision.WRONG if event.stage is Stage.KEYED else Decision.HANG_UP)
        if event.stage is Stage.DISCONNECTED:
            return await self._reconnect(ctx, line, event)
        if line.is_locked:
            return Verdict(Decision.LOCKED)
        if await ctx.step("check", self._matches, event.sealed_digits, line.pin_hash):
            return await self._connect(ctx, line, event, HELLO)

        line = replace(line, wrong_pins=line.wrong_pins + 1)
        await self._links.write_line(ctx, line)
        if not line.is_locked:
            return Verdict(Decision.WRONG)
        for thread in await linked_threads(ctx):
            await thread.say(LOCK_NOTICE, is_notice=True)
        return Verdict(Decision.LOCKED)

    async def admit(self, ctx: Context, ticket_ms: int, socket_id: str) -> bool:
        """Return whether a socket may speak as the user. Only the first that has shown the latest ticket may."""
        line = await self._links.read_line(ctx)
        if line is None or line.connected_ms != ticket_ms:
            return False
        holder = await ctx.state.get(_SOCKET_KEY)
        if holder and holder["ticket_ms"] == ticket_ms:
            return bool(holder["socket_id"] == socket_id)
        await ctx.state.put(_SOCKET_KEY, {"ticket_ms": ticket_ms, "socket_id": socket_id})
        return True

    async def _connect(self, ctx: Context, line: Line, event: CallEvent, greeting: str) -> Verdict:
        after = await ctx.step("position", _thread_length)
        connected_ms = await now_ms(ctx)
        line = Line(line.pin_hash, call_id=event.call_id, after=after, connected_ms=connected_ms)
        await self._links.write_line(ctx, line)
        await ctx.state.delete(RINGS_KEY)
        if await _tell(ctx, event.waiter, is_on_line=True):  # That task speaks first.
            greeting = ""
        return Verdict(Decision.CONNECT, user=ctx.user, after=after, greeting=greeting, issued_ms=connected_ms)

    async def _reconnect(self, ctx: Context, line: Line, event: CallEvent) -> Verdict:
        if line.call_id != event.call_id:
            return Verdict(Decision.HANG_UP)
        connected_ms = await now_ms(ctx)
        reconnections = 1 if connected_ms - line.connected_ms > STABLE_MS else line.reconnections + 1
        if reconnections > RECONNECTIONS_MAX:
            ctx.log.warning("ended a call whose WebSocket keeps failing; check the proxy, and Twilio's error log")
            return Verdict(Decision.HANG_UP)
        await self._links.write_line(ctx, replace(line, connected_ms=connected_ms, reconnections=reconnections))
        after = await ctx.step("position", _position_to_resume, line.after)
        return Verdict(Decision.CONNECT, user=ctx.user, after=after, greeting=RECONNECTED, issued_ms=connected_ms)

    async def _hash(self, sealed_pin: str) -> str:
        return await asyncio.to_thread(pins.hash_pin, self._digits.open(sealed_pin, str))

    async def _matches(self, sealed_pin: str, pin_hash: str) -> bool:
        return await asyncio.to_thread(pins.matches, self._digits.open(sealed_pin, str), pin_hash)


async def ask(ctx: Context, entry: Entry, action: str, arguments: dict[str, Any], *, key: str = "") -> Any:
    """Return the result of a task of an entry's user. Raises UserErased if the entry is void.

    Asking again returns the same result, unless `key` differs.
    """
    task = channel_task(PHONE_THREAD, action)
    task_id = await submit_detached(
        ctx, task, arguments, user=entry.user, since_ms=entry.since_ms, deadline_s=DEADLINE_S, key=key
    )
    return await ctx.result(task_id)


async def _start_meter(ctx: Context, event: CallEvent, verdict: Verdict) -> None:
    call = {"call_id": event.call_id, "number": event.number, "user": verdict.user, "connected_ms": verdict.issued_ms}
    await submit_detached(ctx, channel_task(PHONE_THREAD, "meter"), call, user=ctx.user, deadline_s=CHANNEL_DEADLINE_S)


async def _tell(ctx: Context, waiter: Waiter | None, *, is_on_line: bool) -> bool:
    """Signal the task that has placed a call. Return whether there still is one."""
    if waiter is None:
        return False
    try:
        await ctx.signal(waiter.task_id, waiter.signal, is_on_line)
    except TaskFinished, TaskNotFound:
        return False
    return True


async def _thread_length() -> int:
    status = await Internals(current_context()).thread_status(PHONE_THREAD)
    return status.thread.length


async def _position_to_resume(call_start: int) -> int:
    """Return the position before the last reply, which may not have been played, unless the caller has cut it off."""
    page = await Internals(current_context()).latest_events(PHONE_THREAD, limit=10)
    last_turn = page.thread.last_turn
    reports = [each.position for each in page.events if each.type == "heard" and each.turn_position >= last_turn]
    position = max(call_start, last_turn - 1, *reports)
    return min(position, page.thread.length)  # The thread may have been deleted during the call.
