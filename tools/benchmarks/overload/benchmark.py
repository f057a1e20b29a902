"""Offer multiples of our capacity to `clusterctl serve` on one core, and the same rates to the peer of `stream`.

The clients and the model have another core. The turn is the README's, over HTTPS: 200 tokens at 50 a second, in a new
thread of one of 1,500 users. Three P0 turns a second, of 5 tokens, run beside all but `burst` and `short`.
They use the entrance for critical work, except in `ordinary-port`, and on a checkout that has none.

- `capacity_per_s`, or C: the highest goodput of a series of rising rates. Tasks with a deadline have their own C.
- `goodput`: whole replies that began and ended within 2 s of the model's, per second, over our C.
- `offered`, `accepted`, `refusals`: the ordinary users' turns, those that were not refused, and the refused requests.
- `accepted_in_a_second`: the fewest and the most, which differ widely if turns are admitted in waves.
- `lost`: any work that failed, turns that were unfinished 30 s after the last arrival, and refused P0 turns.
- `first_token_ms`, `p0_ms`: of accepted turns, from when they were due or last retried, less the model's thinking.
  With up to 100 samples, p99 is the maximum.
- `p0_calls`, `p0_rise_ms`: the number of P0 turns, and the longest delay of those in the load's first five seconds.
- `timely_tasks`, `refused_tasks`, `late_tasks`: what became of the tasks with a deadline. The late ones were accepted.
- `last_token_ms`: how much later a reply ended than it would have with the model alone.
- `harness_lag_ms`: how late the clients sent their turns. If it is high, the run has measured the harness.
- `cores`: the CPU time of each kind of process, for each second of arrivals. The master and the peer are `other`.
- `memory_mib`: the most resident memory of each kind. A shared page counts in each process.
- `spin_ms`: the CPU time of a fixed piece of work on the server's core, just before. It shows the machine's speed.
- `turns_per_s`, `background_per_s`: the short turns, or the tasks of a backlog, that ended during the arrivals.
- `messages`, `replies`, `ack_ms`: what was sent to a channel, what came back whole, and how long the webhook took.
- `reply_rate`: those replies per second, from the first message to the last reply, over C.

As each scenario ends, a line on standard error has its results, with delays as p50/p99 in milliseconds. Its last part
is the accepted turns of each second, which shows whether they are admitted in waves.
A scenario of over a minute also shows the peak memory of each minute. Use `--seconds 1200` to see that it stays level.
"""

from __future__ import annotations

import gc
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, replace
from enum import StrEnum
from functools import partial
from pathlib import Path
from typing import Any

import uvloop

from coordinator.common.runtime.open_files import raise_open_file_limit
from tools.benchmarks.overload import background, channel, deadlines
from tools.benchmarks.overload.capacity import find_capacity
from tools.benchmarks.overload.cores import pinned, usable_cores
from tools.benchmarks.overload.load import P0_PER_S, Load, Trial, burst, offer, short_turns
from tools.benchmarks.overload.proxy import behind_proxy
from tools.benchmarks.overload.report import Report
from tools.benchmarks.overload.servers import TOPOLOGIES, Server, Setup, our_server, peer_server
from tools.benchmarks.result import OURS, Emit
from tools.benchmarks.stream.systems import PEER
from tools.dev.environment import ROOT
from tools.dev.models import api_server

MODEL = (sys.executable, "-m", "tools.benchmarks.overload.model")
SYSTEMS = (OURS, PEER)
OPTIONS = ("topology", "capacity", "seconds", "src")
MULTIPLES = {"0.6": 0.6, "1": 1.0, "2": 2.0, "5": 5.0, "10": 10.0}
"""The scenarios on the curve, and their offered load over the capacity."""
FIRST_RATE_PER_S = 20.0
P0_CALLS = 300
SCENARIO_S = P0_CALLS / P0_PER_S
"""More calls a second would be quicker, but would add to the load, and meet the same few pauses."""
BRIEF_S = 34.0
"""For `short`, which has no P0 turns, and for the peer, whose backlog only grows with the time."""
LONG_REPLIES = Load(1.5, tokens=2_000)
"""One costs about 3.5 times as much as an ordinary reply, so this is about five times what can be served."""
RETRIES = Load(5, retries_at_once=True)


class Work(StrEnum):
    """A kind of work that has a capacity of its own."""

    TURNS = "turns"
    DEADLINES = "deadlines"


@dataclass(frozen=True, slots=True)
class Scenario:
    """A load, and how it reaches the server."""

    run: Callable[[Trial], Awaitable[Report]]
    work: Work = Work.TURNS
    proxy: str = ""
    duration_s: float = SCENARIO_S


SCENARIOS = {
    **{name: Scenario(partial(offer, Load(multiple))) for name, multiple in MULTIPLES.items()},
    "retry": Scenario(partial(offer, RETRIES)),
    "ordinary-port": Scenario(partial(offer, replace(RETRIES, uses_entrance=False))),
    "fresh": Scenario(partial(offer, Load(5, keeps_connections=False))),
    "flood": Scenario(partial(offer, Load(0.5, flood_multiple=4.5))),
    "think": Scenario(partial(offer, Load(5, think_s=5))),
    "long": Scenario(partial(offer, LONG_REPLIES)),
    "grpc": Scenario(partial(offer, Load(5, uses_grpc=True))),
    "haproxy-retry": Scenario(partial(offer, RETRIES), proxy="haproxy"),
    "haproxy-fresh": Scenario(partial(offer, Load(10, keeps_connections=False)), proxy="haproxy"),
    "haproxy-flood": Scenario(partial(offer, Load(0.5, flood_multiple=4.5)), proxy="haproxy"),
    "nginx-retry": Scenario(partial(offer, RETRIES), proxy="nginx"),
    "nginx-fresh": Scenario(partial(offer, Load(10, keeps_connections=False)), proxy="nginx"),
    "deadlines-1.5": Scenario(partial(deadlines.overload, 1.5), work=Work.DEADLINES),
    "deadlines-3": Scenario(partial(deadlines.overload, 3), work=Work.DEADLINES),
    "burst": Scenario(burst),
    "short": Scenario(short_turns, duration_s=BRIEF_S),
    "chores": Scenario(partial(background.backlog, task="chore", count=250)),
    "greetings": Scenario(partial(background.backlog, task="greet", count=3_000)),
    "channel": Scenario(channel.flood),
    # These come last, because a cluster keeps the handler processes that it adds for a blocked loop.
    "stall": Scenario(background.stall),
    "blocking": Scenario(partial(offer, Load(5, task="blocking"))),
}

IdleServer = Callable[[], AbstractAsyncContextManager[Server]]


@dataclass(frozen=True, slots=True)
class Plan:
    """What a run measures. The fields up to `src` are the options of `tools/bench`."""

    scenarios: Sequence[str]
    systems: Sequence[str] = ()
    """By default both, or only ours if the capacity is given."""
    topology: str = "one-worker"
    capacity: float = 0
    """C in turns a second; 0 to measure it."""
    seconds: float | None = None
    """The length of every scenario, instead of its own."""
    src: Path = ROOT
    search_trial_s: float = 16
    """In less time, a queue absorbs more of an excess, and C comes out higher."""
    searches_peer: bool = True


def run(emit: Emit, **options: Any) -> None:
    """Measure every scenario, in about 55 minutes."""
    _run(emit, replace(Plan(tuple(SCENARIOS)), **options))


def run_default(emit: Emit, **options: Any) -> None:
    """Measure the curve, in about 18 minutes."""
    _run(emit, replace(Plan(tuple(MULTIPLES)), **options))


def run_quick(emit: Emit, **options: Any) -> None:
    """Measure two points of the curve with a rough C and few P0 turns, in about two minutes."""
    plan = Plan(("0.6", "5"), seconds=6, search_trial_s=6, searches_peer=False)
    _run(emit, replace(plan, **options))


def _run(emit: Emit, plan: Plan) -> None:
    if not plan.systems:
        plan = replace(plan, systems=[OURS] if plan.capacity else SYSTEMS)
    _check(plan)
    topology = TOPOLOGIES[plan.topology]
    cores = usable_cores()
    harness_cores = cores[:1] if topology.is_pinned else cores
    server_cores = cores[-1:] if topology.is_pinned else cores
    raise_open_file_limit()
    gc.disable()  # A collection would pause every client at once. There is one before each scenario.
    with pinned(harness_cores), api_server(MODEL) as model_url:
        setup = Setup(topology=topology, cores=server_cores, model_url=model_url, source=plan.src.resolve())
        uvloop.run(_Run(emit, plan, setup).measure())


def _check(plan: Plan) -> None:
    if len(usable_cores()) < 2:
        sys.exit("tools/bench: the overload benchmark needs Linux and two cores")
    if plan.topology not in TOPOLOGIES:
        sys.exit(f"tools/bench: there is no topology {plan.topology!r}; there are: {', '.join(TOPOLOGIES)}")
    if not (plan.src / "worker_agent").is_dir():  # Python would silently import the installed code.
        sys.exit(f"tools/bench: --src {plan.src} has no worker_agent; name the root of a checkout")
    if (plan.seconds is not None and plan.seconds <= 0) or plan.capacity < 0:
        sys.exit("tools/bench: --seconds and --capacity must be positive")
    if OURS not in plan.systems and not plan.capacity:
        sys.exit("tools/bench: the peer is offered multiples of our capacity; give --capacity, or measure ours too")


class _Run:
    def __init__(self, emit: Emit, plan: Plan, setup: Setup) -> None:
        self._emit = emit
        self._plan = plan
        self._setup = setup
        self._capacities_per_s = {Work.TURNS: plan.capacity}

    async def measure(self) -> None:
        if OURS in self._plan.systems:
            await self._measure_ours()
        if PEER in self._plan.systems:
            await self._measure_peer()

    async def _measure_ours(self) -> None:
        @asynccontextmanager
        async def idle_server() -> AsyncIterator[Server]:
            await server.wait_until_idle()
            yield server

        async with our_server(self._setup) as server:
            warm_up = Trial(server, capacity_per_s=4, duration_s=3)
            await offer(Load(1, tokens=20), warm_up)
            if not self._plan.capacity:
                self._capacities_per_s[Work.TURNS] = await self._measure_capacity(OURS, idle_server, Work.TURNS)
            await self._run_scenarios(OURS, idle_server, self._plan.scenarios)

    async def _measure_peer(self) -> None:
        # The peer cannot say when it has worked off an overload, so each trial gets a new one.
        idle_server = partial(peer_server, self._setup)
        names = [name for name in self._plan.scenarios if name in MULTIPLES]
        if names and self._plan.searches_peer and not self._plan.capacity:
            await self._measure_capacity(PEER, idle_server, Work.TURNS)
        await self._run_scenarios(PEER, idle_server, names)

    async def _measure_capacity(self, system: str, idle_server: IdleServer, work: Work) -> float:
        async def goodput_at(rate_per_s: float) -> float:
            async with idle_server() as server:
                trial = Trial(server, capacity_per_s=rate_per_s, duration_s=self._plan.search_trial_s)
                report = await offer(Load(1), trial)
            print(f"{system} search at {rate_per_s:.1f}/s: {report.describe()}", file=sys.stderr)
            return report.goodput_per_s

        if work is Work.TURNS:
            capacity_per_s = await find_capacity(goodput_at, first_rate_per_s=FIRST_RATE_PER_S)
        else:
            async with idle_server() as server:
                capacity_per_s = await deadlines.measure_capacity(server)

        capacity_per_s = round(capacity_per_s, 1)
        print(f"{system} capacity for {work}: {capacity_per_s}", file=sys.stderr)
        metric = "capacity_per_s" if work is Work.TURNS else f"{work.name.lower()}_capacity_per_s"
        self._emit(system, metric, capacity_per_s, "1/s", {"topology": self._plan.topology})
        return capacity_per_s

    async def _run_scenarios(self, system: str, idle_server: IdleServer, names: Sequence[str]) -> None:
        for name in names:
            scenario = SCENARIOS[name]
            if scenario.work not in self._capacities_per_s:
                self._capacities_per_s[scenario.work] = await self._measure_capacity(system, idle_server, scenario.work)
            async with AsyncExitStack() as stack:
                server = await stack.enter_async_context(idle_server())
                if scenario.proxy:
                    server = await stack.enter_async_context(behind_proxy(scenario.proxy, server))
                capacity_per_s = self._capacities_per_s[scenario.work]
                own_duration_s = BRIEF_S if system == PEER else scenario.duration_s
                duration_s = self._plan.seconds or own_duration_s
                report = await scenario.run(Trial(server, capacity_per_s=capacity_per_s, duration_s=duration_s))
            print(f"{system} {name}: {report.describe()}", file=sys.stderr)
            report.emit(self._emit, system, {"topology": self._plan.topology, "scenario": name})
