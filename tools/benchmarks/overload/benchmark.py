"""Offer multiples of our capacity to `clusterctl serve` on one core, and the same rates to the peer of `stream`.

The clients and the model have another core. The turn is the README's, over HTTPS: 200 tokens at 50 a second, in a new
thread of one of 1,500 users. Three P0 turns a second, of 5 tokens, run beside all but `burst` and `short`.
They use the entrance for critical work, except in `ordinary-port`, and on a checkout that has none.

- `capacity_per_s`, or C: the highest steady goodput of a series of rising rates. Tasks with a deadline have their own.
- `goodput`: whole replies that began and ended within 2 s of the model's, per second, over our C.
- `offered`, `accepted`, `refusals`: the ordinary users' turns, those that were not refused, and the refused requests.
- `accepted_in_a_second`: the fewest and the most, which differ widely if turns are admitted in waves.
- `lost`: any work that failed, turns that were unfinished 30 s after the last arrival, and refused P0 turns.
- `first_token_ms`, `p0_ms`: of accepted turns, from when they were due or last retried, less the model's thinking.
  With up to 100 samples, p99 is the maximum.
- `p0_calls`, `p0_rise_ms`: the number of P0 turns, and the longest delay of those in the load's first five seconds.
- `timely_tasks`, `refused_tasks`, `late_tasks`: what became of the tasks with a deadline. The late ones were accepted.
- `last_token_ms`: how much later a reply ended than it would have with the model alone.
- `clients_core_percent`: how busy the core of the clients, the model and the proxy was.
- `lowered_multiple`: the multiple of C at which a scenario ran, if its own kept that core over 85 % busy.
- `harness_lag_ms`: how late the clients sent their turns. If it is high, the run has measured the harness.
- `cores`: the CPU time of each kind of process, for each second of arrivals. The master and the peer are `other`.
- `memory_mib`: the most resident memory of each kind. A shared page counts in each process.
- `spin_ms`: the CPU time of a fixed piece of work on the server's core, just before. It shows the machine's speed.
  See host/speed.py for the longer measurements that decide whether a scenario is repeated.
- `turns_per_s`, `background_per_s`: the short turns, or the tasks of a backlog, that ended during the arrivals.
- `messages`, `replies`, `ack_ms`: what was sent to a channel, what came back whole, and how long the webhook took.
- `reply_rate`: those replies per second, from the first message to the last reply, over C.

As each scenario ends, a line on standard error has its results, with delays as p50/p99 in milliseconds. Its last part
is the accepted turns of each second, which shows whether they are admitted in waves.
A scenario of over a minute also shows the peak memory of each minute. Use `--seconds 1200` to see that it stays level.
"""

from __future__ import annotations

import gc
import math
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field, replace
from enum import StrEnum
from functools import partial
from pathlib import Path
from typing import Any

import uvloop

from coordinator.common.runtime.open_files import raise_open_file_limit
from tools.benchmarks.host.slowdown import cpu_share
from tools.benchmarks.host.speed import Repeats
from tools.benchmarks.overload import background, channel, clients_core, deadlines
from tools.benchmarks.overload.capacity import find_capacity
from tools.benchmarks.overload.cores import pinned, usable_cores
from tools.benchmarks.overload.load import P0_PER_S, Load, Trial, burst, offer, short_turns
from tools.benchmarks.overload.proxy import behind_proxy
from tools.benchmarks.overload.report import Quantity, Report
from tools.benchmarks.overload.servers import TOPOLOGIES, Server, Setup, our_server, peer_server
from tools.benchmarks.result import OURS, Emit, Params
from tools.benchmarks.stream.systems import PEER
from tools.dev.environment import ROOT
from tools.dev.models import api_server

MODEL = (sys.executable, "-m", "tools.benchmarks.overload.model")
SYSTEMS = (OURS, PEER)
OPTIONS = ("topology", "capacity", "seconds", "src")
MULTIPLES = {"0.6": 0.6, "1": 1.0, "2": 2.0, "5": 5.0, "10": 10.0}
"""The scenarios on the curve, and their offered load over the capacity."""
FIRST_RATE_PER_S = 20.0
SEARCH_RAMP_SHARE = 0.4
"""The part of a search's trial that does not count. An idle server admits more than it can sustain, and at first lets
turns wait as in a burst. That would add up to two fifths to a trial's goodput, or make its turns late."""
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
    p0_per_s: float = P0_PER_S
    repeats: Repeats = field(default_factory=Repeats)
    search_trial_s: float = 20
    """In less time, a queue absorbs more of an excess, and C comes out higher."""
    searches_peer: bool = True


def run(emit: Emit, **options: Any) -> None:
    """Measure every scenario, in about an hour, without repeats."""
    _run(emit, replace(Plan(tuple(SCENARIOS)), **options))


def run_default(emit: Emit, **options: Any) -> None:
    """Measure the curve, in about 18 minutes, without repeats."""
    _run(emit, replace(Plan(tuple(MULTIPLES)), **options))


def run_quick(emit: Emit, **options: Any) -> None:
    """Measure two points of the curve with a rough C and few P0 turns, in about two minutes."""
    plan = Plan(("0.6", "5"), seconds=6, repeats=Repeats(0), search_trial_s=6, searches_peer=False)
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
    try:
        with pinned(harness_cores), api_server(MODEL) as model_url:
            setup = Setup(topology=topology, cores=server_cores, model_url=model_url, source=plan.src.resolve())
            uvloop.run(_Run(emit, plan, setup).measure())
    finally:
        gc.enable()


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
        metric = "capacity_per_s" if work is Work.TURNS else f"{work.name.lower()}_capacity_per_s"
        params = {"topology": self._plan.topology}
        for emit in self._attempts(system, {**params, "search": work.value}):
            capacity_per_s = round(await self._search(system, idle_server, work), 1)
            print(f"{system} capacity for {work}: {capacity_per_s}", file=sys.stderr)
            emit(system, metric, capacity_per_s, "1/s", params)
        return capacity_per_s

    async def _search(self, system: str, idle_server: IdleServer, work: Work) -> float:
        p0_per_s = self._plan.p0_per_s
        trial_s = self._plan.search_trial_s

        async def goodput_at(rate_per_s: float) -> float:
            async with idle_server() as server:
                trial = Trial(server, capacity_per_s=rate_per_s, duration_s=trial_s, p0_per_s=p0_per_s)
                report = await offer(Load(1), trial)
            steady_per_s = report.goodput_after(SEARCH_RAMP_SHARE * trial_s)
            heading = f"{system} search at {rate_per_s:.1f}/s, {steady_per_s:.1f}/s in time after the ramp"
            print(f"{heading}: {report.describe()}", file=sys.stderr)
            return steady_per_s

        if work is Work.TURNS:
            return await find_capacity(goodput_at, first_rate_per_s=FIRST_RATE_PER_S * cpu_share())
        async with idle_server() as server:
            return await deadlines.measure_capacity(server, p0_per_s=p0_per_s)

    async def _run_scenarios(self, system: str, idle_server: IdleServer, names: Sequence[str]) -> None:
        for name in names:
            work = SCENARIOS[name].work
            if work not in self._capacities_per_s:
                self._capacities_per_s[work] = await self._measure_capacity(system, idle_server, work)
            params = {"topology": self._plan.topology, "scenario": name}
            for emit in self._attempts(system, params):
                report = await self._run_within_clients_core(system, idle_server, name)
                report.emit(emit, system, params)

    def _attempts(self, system: str, params: Params) -> Iterator[Emit]:
        return self._plan.repeats.attempts(self._emit, system, params, cores=self._setup.cores)

    async def _run_within_clients_core(self, system: str, idle_server: IdleServer, name: str) -> Report:
        """Run a scenario, and again at lower multiples while it keeps the clients' core too busy."""
        multiple_max = math.inf
        while True:
            report = await self._run_once(system, idle_server, SCENARIOS[name], multiple_max=multiple_max)
            lower = None
            if self._setup.topology.is_pinned:
                busy = clients_core.busy_share(report.cores, available=cpu_share())
                report.own_values["clients_core_percent"] = Quantity(round(100 * busy), "%")
                lower = clients_core.lower_multiple(report.multiple, busy=busy)
            if math.isfinite(multiple_max):
                report.own_values["lowered_multiple"] = Quantity(multiple_max, "C")
            print(f"{system} {name}: {report.describe()}", file=sys.stderr)
            if lower is None:
                return report
            print(f"{name}: the clients' core was too busy; running it at {lower:g} C instead", file=sys.stderr)
            multiple_max = lower

    async def _run_once(
        self, system: str, idle_server: IdleServer, scenario: Scenario, *, multiple_max: float
    ) -> Report:
        async with AsyncExitStack() as stack:
            server = await stack.enter_async_context(idle_server())
            if scenario.proxy:
                server = await stack.enter_async_context(behind_proxy(scenario.proxy, server))
            own_duration_s = BRIEF_S if system == PEER else scenario.duration_s
            trial = Trial(
                server,
                capacity_per_s=self._capacities_per_s[scenario.work],
                duration_s=self._plan.seconds or own_duration_s,
                p0_per_s=self._plan.p0_per_s,
                multiple_max=multiple_max,
            )
            return await scenario.run(trial)
