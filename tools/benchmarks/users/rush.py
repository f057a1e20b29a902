"""Make every user's schedule due in the same second, and time the turns of other users meanwhile."""

from __future__ import annotations

import asyncio
import math
import time
from datetime import UTC, datetime
from functools import partial

from tools.benchmarks.result import OURS, Emit, Params, emit_quantiles
from tools.benchmarks.turn.systems import TurnError
from tools.benchmarks.users.app import SCHEDULE
from tools.benchmarks.users.fleet import Fleet, for_each, user_name

TURN_INTERVAL_S = 0.2
CHATTING_USERS = 50
QUIET_TURNS = 15
SAMPLE_USERS = 200
"""Their schedules show how far the rush has come. Asking every user would be a load of its own."""
SAMPLE_INTERVAL_S = 2
TRIAL_USERS = 300


async def measure(emit: Emit, fleet: Fleet, count: int, limit_s: float) -> None:
    """Emit the results of a rush, which is watched for at most `limit_s`. Raises TurnError."""
    params = {"users": count}
    quiet = asyncio.create_task(asyncio.sleep(QUIET_TURNS * TURN_INTERVAL_S))
    _emit_turns(emit, {**params, "schedules": "idle"}, await _chat_during(fleet, quiet))

    users = [user_name(number) for number in range(count)]
    due_s = await _make_due_together(fleet, users)
    await asyncio.sleep(due_s - time.time())
    sample = users[:: max(1, count // SAMPLE_USERS)]
    greeted = asyncio.create_task(_watch(fleet, sample, until_s=due_s + limit_s))
    _emit_turns(emit, {**params, "schedules": "due"}, await _chat_during(fleet, greeted))

    finished_s = greeted.result()
    greeted_share = len(finished_s) / len(sample)
    emit(OURS, "greeted_percent", 100 * greeted_share, "%", params)
    if finished_s:
        emit(OURS, "greetings_per_s", greeted_share * count / (max(finished_s) - due_s), "1/s", params)


async def _make_due_together(fleet: Fleet, users: list[str]) -> int:
    """Move all schedules to one time, as soon as that is possible. Return it in Unix seconds."""

    async def move(user: str, due_s: float) -> None:
        cron = datetime.fromtimestamp(due_s, UTC).strftime("%S %M %H * * *")
        await fleet.client.schedules.create(SCHEDULE, "greet", user=user, cron=cron)

    # The time must be chosen first, so a trial shows how long moving them all will take.
    trial = users[:TRIAL_USERS]
    begun_s = time.time()
    await for_each(trial, partial(move, due_s=begun_s - 3_600))
    expected_s = (time.time() - begun_s) * len(users) / len(trial)
    due_s = math.ceil(time.time() + 1.5 * expected_s + 2)
    await for_each(users, partial(move, due_s=due_s))
    if time.time() >= due_s:
        raise TurnError(f"moving the schedules took far longer than the expected {expected_s:.0f} s")
    return due_s


async def _watch(fleet: Fleet, users: list[str], *, until_s: float) -> list[float]:
    """Wait until these users are greeted, or until a time. Return when each greeting ended, in Unix seconds."""
    finished_s: dict[str, float] = {}

    async def is_greeted(user: str) -> bool:
        run = (await fleet.client.schedules.get(SCHEDULE, user=user)).last_run
        if run is not None and run.state == "succeeded" and run.finished_unix_ms:
            finished_s[user] = run.finished_unix_ms / 1_000
        return user in finished_s

    for user in users:
        while not await is_greeted(user) and time.time() < until_s:  # noqa: ASYNC110
            await asyncio.sleep(SAMPLE_INTERVAL_S)
    return [each for each in finished_s.values() if each <= until_s]


async def _chat_during(fleet: Fleet, period: asyncio.Task[object]) -> list[float]:
    """Start turns at a fixed rate, however long they take, until a task ends. Return their times in milliseconds."""
    turns: list[asyncio.Task[float]] = []
    while not period.done():
        user = f"chatting{len(turns) % CHATTING_USERS}"
        turns.append(asyncio.create_task(fleet.turn_ms(user)))
        await asyncio.sleep(TURN_INTERVAL_S)
    return await asyncio.gather(*turns)


def _emit_turns(emit: Emit, params: Params, times_ms: list[float]) -> None:
    emit_quantiles(emit, OURS, "turn_ms", "ms", params, times_ms)
    emit(OURS, "turn_ms", max(times_ms), "ms", {**params, "of": "max"})
