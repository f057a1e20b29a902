"""Offer turns to a server."""

from __future__ import annotations

import asyncio
import gc
import math
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Sequence
from contextlib import asynccontextmanager, closing
from dataclasses import dataclass
from functools import partial

from tools.benchmarks.overload.clients import HttpClient, run_over_grpc
from tools.benchmarks.overload.cores import CoreMeter, resident_mib, spin_ms
from tools.benchmarks.overload.report import Quantity, Report
from tools.benchmarks.overload.servers import Server
from tools.benchmarks.overload.turn import Turn, arrival_times
from tools.benchmarks.stream.reader import UNFINISHED
from tools.benchmarks.stream.tokens import REPLY_TOKENS

P0_PER_S = 3
P0_TOKENS = 5
RETRY_S = 10.0
DRAIN_S = 30.0
"""How long the clients go on reading after the model should have ended the last reply."""
LEAD_S = 0.05
"""Planning the turns must not make the first ones late."""
BURST_TURNS = 60
BURST_TOKENS = 50
BURST_S = 0.05
SHORT_CLIENTS = 64
MEMORY_INTERVAL_S = 10.0

Send = Callable[[Turn], Awaitable[None]]
Beside = Callable[[Report], Coroutine[None, None, None]]


@dataclass(frozen=True, slots=True)
class Load:
    """Turns that arrive when they are due, whatever has become of the earlier ones."""

    multiple: float
    """The ordinary users' rate, over the capacity."""
    flood_multiple: float = 0
    """The same for one more user."""
    task: str = "ask"
    tokens: int = REPLY_TOKENS
    think_s: float = 0.0
    retries_at_once: bool = False
    keeps_connections: bool = True
    """This also holds for P0."""
    uses_grpc: bool = False
    """P0 still comes over HTTPS, as a phone call does."""
    uses_entrance: bool = True
    """Otherwise P0 comes through the ordinary port."""


@dataclass(frozen=True, slots=True)
class Trial:
    """What a scenario runs on, and its size."""

    server: Server
    capacity_per_s: float
    duration_s: float
    p0_per_s: float = P0_PER_S
    multiple_max: float = math.inf
    """What the clients' core can offer."""

    def rate_per_s(self, multiple: float, report: Report) -> float:
        """Return the rate to offer for a multiple of the capacity, and note that multiple in the report."""
        multiple = min(multiple, self.multiple_max)
        report.multiple = max(report.multiple, multiple)
        return multiple * self.capacity_per_s


async def offer(load: Load, trial: Trial, beside: Beside | None = None) -> Report:
    """Offer a load and the P0 turns. `beside` starts with them, and is awaited."""
    server = trial.server
    p0_endpoint = server.entrance if load.uses_entrance else server.endpoint
    with (
        closing(HttpClient(server.endpoint, keeps_connections=load.keeps_connections)) as crowd,
        closing(HttpClient(p0_endpoint, keeps_connections=load.keeps_connections)) as phones,
    ):
        send: Send = crowd.run
        if load.uses_grpc:
            send = partial(run_over_grpc, server.cluster)
        # The group outlasts the observation, so the shares of the cores are those during the arrivals.
        async with asyncio.TaskGroup() as group, _observing(server, trial.duration_s) as report:
            _plan(load, trial, report)
            group.create_task(_send_when_due(send, report.turns, report))
            group.create_task(_send_when_due(send, report.flood_turns, report))
            group.create_task(_send_when_due(phones.run, report.p0_turns, report))
            if beside:
                group.create_task(beside(report))
            await sleep_until(report.begun_s + trial.duration_s)
    report.own_values["goodput"] = Quantity(report.goodput_per_s / trial.capacity_per_s, "C")
    return report


async def burst(trial: Trial) -> Report:
    """Send many turns at once to an idle server."""
    server = trial.server
    with closing(HttpClient(server.endpoint)) as http:
        async with _observing(server, BURST_S) as report:
            times_s = arrival_times(BURST_TURNS / BURST_S, begun_s=report.begun_s, duration_s=BURST_S)
            report.turns = [Turn(next(server.users), due_s, tokens=BURST_TOKENS) for due_s in times_s]
            await _send_when_due(http.run, report.turns, report)
    return report


async def short_turns(trial: Trial) -> Report:
    """Have clients send turns without a model, each as soon as its last one has ended."""

    async def repeat() -> None:
        user = next(trial.server.users)
        while time.monotonic() < end_s:
            turn = Turn(user, time.monotonic(), task="short", tokens=1)
            report.turns.append(turn)
            await run_turn(http.run, turn, until_s=end_s + DRAIN_S)

    with closing(HttpClient(trial.server.endpoint)) as http:
        async with _observing(trial.server, trial.duration_s) as report:
            end_s = report.begun_s + trial.duration_s
            await sleep_until(report.begun_s)
            await asyncio.gather(*(repeat() for _ in range(SHORT_CLIENTS)))
    answered = sum(turn.is_answered and turn.ended_s < end_s for turn in report.turns)
    report.own_values["turns_per_s"] = Quantity(answered / trial.duration_s, "1/s")
    return report


async def sleep_until(due_s: float) -> None:
    """Wait until a time. If it has passed, do not yield: a busy loop would start only one request in each round."""
    wait_s = due_s - time.monotonic()
    if wait_s > 0:
        await asyncio.sleep(wait_s)


@asynccontextmanager
async def _observing(server: Server, duration_s: float) -> AsyncIterator[Report]:
    gc.collect()
    speed_ms = spin_ms(server.cores)
    meter = CoreMeter(server.process)
    report = Report(begun_s=time.monotonic() + LEAD_S, duration_s=duration_s, spin_ms=speed_ms)
    watching = asyncio.create_task(_watch_memory(server, report))
    try:
        yield report
    finally:
        watching.cancel()
    report.cores = await asyncio.to_thread(meter.shares)


async def _watch_memory(server: Server, report: Report) -> None:
    while True:
        await asyncio.sleep(MEMORY_INTERVAL_S)
        minute = int((time.monotonic() - report.begun_s) // 60)
        for kind, size_mib in (await asyncio.to_thread(resident_mib, server.process)).items():
            peaks_mib = report.memory_mib.setdefault(kind, {})
            peaks_mib[minute] = max(size_mib, peaks_mib.get(minute, 0))


def _plan(load: Load, trial: Trial, report: Report) -> None:
    server = trial.server
    times_s = partial(arrival_times, begun_s=report.begun_s, duration_s=trial.duration_s)
    for due_s in times_s(trial.rate_per_s(load.multiple, report)):
        turn = Turn(next(server.users), due_s, task=load.task, tokens=load.tokens, think_s=load.think_s)
        if load.retries_at_once:
            turn.retry_until_s = min(due_s + RETRY_S, report.begun_s + trial.duration_s)
        report.turns.append(turn)
    for due_s in times_s(trial.rate_per_s(load.flood_multiple, report)):
        report.flood_turns.append(Turn(server.flooder, due_s))
    for due_s in times_s(trial.p0_per_s):
        report.p0_turns.append(Turn(next(server.callers), due_s, task="urgent", tokens=P0_TOKENS))


async def _send_when_due(send: Send, turns: Sequence[Turn], report: Report) -> None:
    end_s = report.begun_s + report.duration_s
    async with asyncio.TaskGroup() as group:
        for turn in turns:
            await sleep_until(turn.sent_s)
            report.harness_lags_s.append(max(0, time.monotonic() - turn.sent_s))
            group.create_task(run_turn(send, turn, until_s=end_s + turn.model_s + DRAIN_S))


async def run_turn(send: Send, turn: Turn, *, until_s: float) -> None:
    """Send a turn and note when it ends. At `until_s`, it fails as unfinished."""
    try:
        async with asyncio.timeout(until_s - time.monotonic()):
            await send(turn)
    except TimeoutError:
        turn.failure = UNFINISHED
    turn.ended_s = time.monotonic()
