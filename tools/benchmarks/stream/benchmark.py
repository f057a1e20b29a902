"""Measure the README's turn over HTTPS, on one worker and on plain aiohttp with Pydantic AI.

A reply has 200 tokens, at 50 a second. Each user sends a turn every 5 s, even if the last still runs. The cluster has
the settings of `clusterctl serve`, and the app sets none. Ordinary users and P0 are reported apart.

- `cpu_ms_per_turn`: the CPU time of all of the system's processes, for each accepted turn below P0, if none failed.
- `gateway_cpu_ms_per_turn`: the part of it that the process of our ordinary port has used.
- `first_token_ms`: of the turns that were not refused, from when a turn was due.
- `token_delay_ms`: from when the provider was due to send a token until its reader has it, in a sample of turns.
- `turns`: how many were `refused` (429 or 503 with Retry-After) and `accepted`. Of the latter, how many had a first
  token `within 2 s`, and how many `failed` to bring every token once and in order. The reasons go to standard error.
- `harness_cores`: the CPU time that the clients and the provider have used, for each second of arrivals.
- `process_ready_ms`: from when a further handler process appears until the first token of its first turn.
"""

from __future__ import annotations

import asyncio
import gc
import sys
import time
from collections import Counter
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass

import aiohttp
import psutil
import uvloop

from coordinator.common.runtime.open_files import raise_open_file_limit
from tools.benchmarks.overload.cores import gateways
from tools.benchmarks.result import OURS, Emit, Params, emit_quantiles
from tools.benchmarks.stream import load
from tools.benchmarks.stream.reader import Conversation, Turn
from tools.benchmarks.stream.systems import PEER, PROVIDER, System, cpu_s, start_system
from tools.benchmarks.turn.systems import START_TIMEOUT_S, call
from tools.dev.models import api_server

SYSTEMS = (OURS, PEER)
WARM_UP_USERS = 4
CALLERS = 20
"""Together they send four turns of P0 a second."""
CALLER_TOKENS = 25
COST_DRAIN_S = 90.0
"""A turn's cost is known only if all turns end. On a slow machine, the peer's one core falls far behind."""
PROMPT_MS = 2_000
POLL_S = 0.01


@dataclass(frozen=True, slots=True)
class Scenario:
    """One kind of load."""

    users: int
    drain_s: float = load.DRAIN_S
    has_peer: bool = False
    has_long_history: bool = False
    has_callers: bool = False
    replaces_process: bool = False
    """Instead of sending a load, time the start of a handler process."""


# The light ones come first, because a cluster keeps the handler processes that a heavier one has added.
SCENARIOS = {
    "process": Scenario(users=0, replaces_process=True),
    "30": Scenario(users=30, has_peer=True, drain_s=COST_DRAIN_S),
    "50-p0": Scenario(users=50, has_callers=True),
    "100": Scenario(users=100, has_peer=True, drain_s=COST_DRAIN_S),
    "50-long": Scenario(users=50, has_peer=True, has_long_history=True, drain_s=COST_DRAIN_S),
}


def run(emit: Emit, systems: Sequence[str] = SYSTEMS, scenarios: Sequence[str] = tuple(SCENARIOS)) -> None:
    """Send turns for 30 s in each scenario. Much longer, and the long histories would be summarized."""
    run_scenarios(emit, systems, scenarios, duration_s=30)


def run_default(emit: Emit, systems: Sequence[str] = SYSTEMS, scenarios: Sequence[str] = tuple(SCENARIOS)) -> None:
    """Send turns for 12 s in each scenario."""
    run_scenarios(emit, systems, scenarios, duration_s=12)


def run_quick(emit: Emit, systems: Sequence[str] = SYSTEMS, scenarios: Sequence[str] = ("process", "100")) -> None:
    """Measure the start of a process, and a turn's cost beside the peer's."""
    run_default(emit, systems, scenarios)


def run_scenarios(emit: Emit, systems: Sequence[str], scenarios: Sequence[str], *, duration_s: float) -> None:
    """Run each scenario on one system and then on the other, so that the machine's speed has little time to change."""
    raise_open_file_limit()
    gc.set_threshold(50_000, 5, 1_000)  # A full collection would pause every reader at once.
    with api_server(PROVIDER) as provider_url, ExitStack() as stack:
        harness = [psutil.Process(), *psutil.Process().children()]
        lifetimes = {name: stack.enter_context(ExitStack()) for name in systems}
        started: dict[str, System] = {}
        for scenario in [each for each in SCENARIOS if each in scenarios]:
            for name in systems:
                if name == PEER and not SCENARIOS[scenario].has_peer:
                    continue
                if name not in started:
                    started[name] = lifetimes[name].enter_context(start_system(name, provider_url))
                failed = uvloop.run(measure(emit, started[name], scenario, duration_s=duration_s, harness=harness))
                if failed:  # Those turns may still run, and would slow what follows.
                    lifetimes[name].close()
                    del started[name]


async def measure(
    emit: Emit, system: System, name: str, *, duration_s: float, harness: Sequence[psutil.Process] = ()
) -> int:
    """Emit the results of one scenario, and return how many turns failed. Raises TurnError if the set-up fails."""
    scenario = SCENARIOS[name]
    params: Params = {"scenario": name}
    async with system.connect() as http:
        early_users = await system.sign_in(http, "early", WARM_UP_USERS)
        await load.warm_up(http, early_users)
        if scenario.replaces_process:
            emit(system.name, "process_ready_ms", await time_new_process(http, system, early_users[0]), "ms", params)
            return 0
        groups = await prepare(http, system, scenario, duration_s=duration_s)
        before_s = cpu_s(system.processes())
        gateway_processes = gateways(system.processes())
        gateway_before_s = cpu_s(gateway_processes)
        harness_before_s = cpu_s(harness)
        ended_s = await load.send(http, [turn for turns in groups.values() for turn in turns], scenario.drain_s)
        used_s = cpu_s(system.processes()) - before_s
        gateway_s = cpu_s(gateway_processes) - gateway_before_s
        emit(system.name, "harness_cores", (cpu_s(harness) - harness_before_s) / duration_s, "cores", params)

    accepted = 0
    failed = 0
    for group, turns in groups.items():
        counts = report(emit, system.name, turns, params={**params, "group": group}, ended_s=ended_s)
        failed += counts["failed"]
        if group != "P0":
            accepted += counts["accepted"]
    if accepted and not failed:  # The work on a turn that was cut off would count towards the others.
        emit(system.name, "cpu_ms_per_turn", 1_000 * used_s / accepted, "ms", params)
        if gateway_processes:
            emit(system.name, "gateway_cpu_ms_per_turn", 1_000 * gateway_s / accepted, "ms", params)
    return failed


async def prepare(
    http: aiohttp.ClientSession, system: System, scenario: Scenario, *, duration_s: float
) -> dict[str, list[Turn]]:
    """Sign everybody in, and return the turns of each group of users. The first is due in a moment."""
    users = await system.sign_in(http, "user", scenario.users)
    callers = await system.sign_in(http, "caller", CALLERS)
    if scenario.has_long_history:
        await load.fill_histories(http, users)

    begun_s = time.monotonic() + 0.2  # Planning and reading the CPU times must not make the first turns late.
    groups = {"users": load.plan(users, begun_s=begun_s, duration_s=duration_s)}
    if scenario.has_callers:
        groups["P0"] = load.plan(callers, begun_s=begun_s, duration_s=duration_s, task="urgent", tokens=CALLER_TOKENS)
    return groups


async def time_new_process(http: aiohttp.ClientSession, system: System, conversation: Conversation) -> float:
    """Kill the shared handler process, and return the milliseconds from its successor's start to a first token."""
    url = f"{conversation.url}/tasks/process_id?wait_s=30"
    task = await call(http.post, url, json={}, headers=conversation.new_headers())
    known = {process.pid: process for process in system.processes()}
    known[task["result"]].kill()
    async with asyncio.timeout(START_TIMEOUT_S):
        while all(process.pid in known for process in system.processes()):  # noqa: ASYNC110
            await asyncio.sleep(POLL_S)
    appeared_s = time.monotonic()
    return 1_000 * (await load.short_turn(http, conversation) - appeared_s)


def report(emit: Emit, system: str, turns: Sequence[Turn], *, params: Params, ended_s: float) -> dict[str, int]:
    """Emit the results of turns whose readers stopped at `ended_s`, and return the counts of `turns`."""
    accepted = [turn for turn in turns if not turn.is_refused]
    first_token_ms = []
    token_delay_ms = []
    failures = Counter[str]()
    for turn in accepted:
        reply = turn.parse(ended_s)
        if turn.times_every_token:
            token_delay_ms += reply.delays_ms
        if reply.first_token_s is not None:
            first_token_ms.append(1_000 * (reply.first_token_s - turn.due_s))
        if reply.failure:
            failures[reply.failure] += 1

    delays_ms = {"first_token_ms": first_token_ms, "token_delay_ms": token_delay_ms}
    for metric, samples in delays_ms.items():
        if samples:
            emit_quantiles(emit, system, metric, "ms", params, samples)
    counts = {
        "accepted": len(accepted),
        "refused": len(turns) - len(accepted),
        "within 2 s": sum(each <= PROMPT_MS for each in first_token_ms),
        "failed": failures.total(),
    }
    for outcome, count in counts.items():
        emit(system, "turns", count, "turns", {**params, "of": outcome})
    for reason, count in failures.most_common(5):
        print(f"FAILED on {system}: {count} of {len(turns)} turns with {dict(params)}: {reason:.300}", file=sys.stderr)
    return counts
