"""Measure an agent's turn over HTTP: it reads the user's state, runs steps with 2 KB results, and writes the state.

- `turn_ms`, `turns_per_s`: short turns from one client and from many. The systems run side by side and alternate.
- `turn_ms_ratio`, `turns_per_s_ratio`: ours divided by a peer's in each round, because the machine's speed varies.
- `cpu_ms_per_turn`: the CPU time of a system's processes under those many clients.
- `gateway_cpu_ms_per_turn`: the part of ours that the processes of the workers' ordinary ports have used.
- `slow_turn_ms`, `slow_turns_per_s`: turns whose steps take 200 to 500 ms, from 500 users. They sleep 1.05 s in all.
- `idle_cpu_percent`: the share of a core that a system's processes use after those turns.
- `step_ms`, `written_kib_per_step`: the same number of steps, divided into short or long turns. Each case has a new
  system to itself, and its bytes are counted until a clean stop, which flushes whatever the system has deferred.
- `history_turn_ms`, `history_ratio`: our turn with a short and a long history; see history.py.
- `turn_beside_uploads_ms`, `upload_p99_ratio`, `upload_s`: short turns alone, and while other users send 32 MiB.
- `failed`: a case that has no result. The reason goes to standard error.
"""

from __future__ import annotations

import asyncio
import itertools
import os
import sys
import tempfile
import time
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Iterable, Iterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from statistics import median
from subprocess import CalledProcessError
from unittest.mock import patch

import aiohttp
import psutil

from coordinator.local.local_cluster import WaitTimeout
from tools.benchmarks.overload.cores import gateways
from tools.benchmarks.result import OURS, Emit, Params, emit_quantiles
from tools.benchmarks.tasks.systems import Testbed
from tools.benchmarks.turn import history
from tools.benchmarks.turn.systems import START_TIMEOUT_S, SYSTEMS, TurnError, TurnFunction, start_gateways, turns_of
from tools.benchmarks.turn.uploads import keep_uploading
from tools.benchmarks.turn.work import CLIENTS, SLOW_USERS, SLOW_VARIABLE
from tools.dev.environment import InstallError

__all__ = ["SYSTEMS", "run", "run_default", "run_quick"]

SHORT_STEPS = 3
SECTOR_BYTES = 512


@dataclass(frozen=True, slots=True)
class Sizes:
    """How much to measure."""

    rounds: int
    round_s: float
    """How long the many clients start turns in each round. One client gets half of it."""
    lengths: tuple[int, ...]
    """Steps per turn."""
    steps_total: int
    """Steps at each length; a multiple of all lengths."""
    timeout_s: float
    """The limit for one case."""
    history_turns: int
    """Turns at each length of history."""


FULL = Sizes(rounds=3, round_s=2.0, lengths=(20, 2_000), steps_total=4_000, timeout_s=90, history_turns=600)
QUICK = Sizes(rounds=1, round_s=0.5, lengths=(20,), steps_total=100, timeout_s=20, history_turns=100)


@dataclass(slots=True)
class Caller:
    """Runs turns on each node in rotation, and checks the state that they return."""

    turn: TurnFunction
    turns: Counter[str] = field(default_factory=Counter)
    nodes: Iterator[int] = field(default_factory=itertools.count)
    processes: set[psutil.Process] = field(default_factory=set)

    def cpu_s(self) -> float:
        """Return the CPU time that the system's processes have used, including their finished children."""
        return _cpu_s(self.processes)

    def gateway_cpu_s(self) -> float:
        """Return the part of `cpu_s` that our gateways' processes have used."""
        return _cpu_s(gateways(self.processes))

    async def time_ms(self, user: str, steps: int | None) -> float:
        """Run one turn and return its duration. Raises TurnError."""
        begun_s = time.perf_counter()
        counted = await self.turn(next(self.nodes), user, steps)
        if steps is not None:
            self.turns[user] += 1
            if counted != self.turns[user]:
                raise TurnError(f"turn {self.turns[user]} of {user} returned {counted!r}")
        return (time.perf_counter() - begun_s) * 1_000

    async def load(self, clients: int, steps: int | None, duration_s: float) -> tuple[list[float], float]:
        """Start turns for `duration_s` and let them finish. Return their times in ms, and the turns per second."""
        begun_s, times_ms = time.perf_counter(), []

        async def client(number: int) -> None:
            # Each client has its own users. A lone client has many, so that it reaches every shard.
            users = itertools.cycle(range(number, max(CLIENTS, clients), clients))
            while time.perf_counter() < begun_s + duration_s:
                times_ms.append(await self.time_ms(f"user{next(users)}", steps))

        for outcome in await asyncio.gather(*map(client, range(clients)), return_exceptions=True):
            if outcome is not None:
                raise outcome
        return times_ms, len(times_ms) / (time.perf_counter() - begun_s)


def run(emit: Emit, systems: Sequence[str] = tuple(SYSTEMS), sizes: Sizes = FULL) -> None:
    """Run all measurements. The first run installs the peers."""
    installed = asyncio.run(short_turns(emit, systems, sizes))
    if OURS in installed:
        with reporting_failure(emit, OURS, {"uploads": 1}):
            asyncio.run(turns_beside_uploads(emit, sizes))
    for name in [each for each in installed if each in (OURS, "restate")]:
        with reporting_failure(emit, name, {"users": SLOW_USERS}):
            asyncio.run(slow_turns(emit, name, sizes))
    for name, steps in itertools.product(installed, sizes.lengths):
        with reporting_failure(emit, name, {"steps": steps}):
            asyncio.run(long_turns(emit, name, steps, sizes))
    if OURS in installed:
        with reporting_failure(emit, OURS, {"turn": "history"}), scratch() as directory:
            asyncio.run(history.measure(emit, directory, sizes.history_turns))


def run_default(emit: Emit, systems: Sequence[str] = tuple(SYSTEMS)) -> None:
    """Measure short turns in full, and long ones at a tenth of their length."""
    run(emit, systems, replace(FULL, lengths=(20, 200), steps_total=200, history_turns=150))


def run_quick(emit: Emit, systems: Sequence[str] = tuple(SYSTEMS)) -> None:
    """Run every measurement briefly, at one length. The bytes of the stop weigh heavily on so few steps."""
    run(emit, systems, QUICK)


async def short_turns(emit: Emit, systems: Sequence[str], sizes: Sizes) -> list[str]:
    """Measure `turn_ms` and `turns_per_s`, and return the systems that started."""
    async with AsyncExitStack() as stack:
        callers: dict[str, Caller] = {}
        for name in systems:
            with reporting_failure(emit, name, {"stage": "start"}):
                callers[name] = await stack.enter_async_context(running(name, stack.enter_context(scratch())))
        cases: list[tuple[str, int | None]] = [(name, SHORT_STEPS) for name in callers]
        cases += [(OURS, None)] if OURS in callers else []
        times_ms, rates = defaultdict[object, list[float]](list), defaultdict[object, list[float]](list)
        medians_ms, cpu_ms = defaultdict[object, list[float]](list), defaultdict[object, list[float]](list)
        gateway_ms = defaultdict[object, list[float]](list)
        for _ in range(sizes.rounds):
            for case in list(cases):
                name, steps = case
                cases.remove(case)  # It stays out of the later rounds if it fails.
                with reporting_failure(emit, name, _short_params(steps)):
                    async with asyncio.timeout(sizes.timeout_s):
                        round_ms = (await callers[name].load(1, steps, sizes.round_s / 2))[0]
                        times_ms[case] += round_ms
                        medians_ms[case].append(median(round_ms))
                        before_s = callers[name].cpu_s()
                        gateway_before_s = callers[name].gateway_cpu_s()
                        round_ms, rate = await callers[name].load(CLIENTS, steps, sizes.round_s)
                        rates[case].append(rate)
                        cpu_ms[case].append(1_000 * (callers[name].cpu_s() - before_s) / len(round_ms))
                        gateway_s = callers[name].gateway_cpu_s() - gateway_before_s
                        gateway_ms[case].append(1_000 * gateway_s / len(round_ms))
                    cases.append(case)
        for case in cases:
            name, params = case[0], _short_params(case[1])
            emit_quantiles(emit, name, "turn_ms", "ms", params, times_ms[case])
            emit(name, "turns_per_s", median(rates[case]), "1/s", {**params, "clients": CLIENTS}, rates[case])
            emit(name, "cpu_ms_per_turn", median(cpu_ms[case]), "ms", {**params, "clients": CLIENTS}, cpu_ms[case])
            if name == OURS:
                emit(name, "gateway_cpu_ms_per_turn", median(gateway_ms[case]), "ms", {**params, "clients": CLIENTS})
            if name != OURS and (ours := (OURS, SHORT_STEPS)) in cases:
                for metric, rounds in (("turn_ms_ratio", medians_ms), ("turns_per_s_ratio", rates)):
                    ratios = [own / peer for own, peer in zip(rounds[ours], rounds[case], strict=True)]
                    emit(OURS, metric, median(ratios), "times", {"peer": name}, ratios)
        await measure_idle(emit, callers, 5 * sizes.round_s)
        return list(callers)


async def measure_idle(emit: Emit, callers: dict[str, Caller], duration_s: float) -> None:
    """Let the systems settle for `duration_s`, and then measure `idle_cpu_percent` for as long."""
    await asyncio.sleep(duration_s)
    before_s = {name: caller.cpu_s() for name, caller in callers.items()}
    await asyncio.sleep(duration_s)
    for name, caller in callers.items():
        emit(name, "idle_cpu_percent", 100 * (caller.cpu_s() - before_s[name]) / duration_s, "%", {})


def _cpu_s(processes: Iterable[psutil.Process]) -> float:
    total_s = 0.0
    for process in processes:
        with suppress(psutil.NoSuchProcess):
            total_s += sum(process.cpu_times()[:4])
    return total_s


def _short_params(steps: int | None) -> Params:
    return {"turn": "no steps or state"} if steps is None else {"steps": steps}


async def turns_beside_uploads(emit: Emit, sizes: Sizes) -> None:
    """Measure one client's short turns on our system, in rounds with and without a stream of 32 MiB arguments."""
    alone_ms: list[float] = []
    beside_ms: list[float] = []
    uploads_s: list[float] = []
    with scratch() as directory:
        async with Testbed(directory) as testbed, aiohttp.ClientSession() as http:
            caller = Caller(turns_of(run_task := await start_gateways(testbed, http)))
            await caller.load(CLIENTS, SHORT_STEPS, sizes.round_s / 2)
            for _ in range(sizes.rounds):
                async with asyncio.timeout(sizes.timeout_s):
                    alone_ms += (await caller.load(1, SHORT_STEPS, 2 * sizes.round_s))[0]
                    uploads = asyncio.create_task(keep_uploading(run_task, stop := asyncio.Event()))
                    asyncio.get_running_loop().call_later(2 * sizes.round_s, stop.set)
                    while not uploads.done():  # Cover every phase of the last upload too.
                        beside_ms.append(await caller.time_ms(f"user{len(beside_ms) % CLIENTS}", SHORT_STEPS))
                    uploads_s += uploads.result()
    for count, times_ms in enumerate((alone_ms, beside_ms)):
        emit_quantiles(emit, OURS, "turn_beside_uploads_ms", "ms", {"uploads": count}, times_ms)
    alone, beside = (sorted(each)[int(0.99 * len(each))] for each in (alone_ms, beside_ms))
    emit(OURS, "upload_p99_ratio", beside / alone, "x", {})
    emit(OURS, "upload_s", median(uploads_s), "s", {"mib": 32}, uploads_s)


async def slow_turns(emit: Emit, name: str, sizes: Sizes) -> None:
    """Measure turns whose steps take long, from many users."""
    with scratch() as directory, patch.dict(os.environ, {SLOW_VARIABLE: "1"}):
        async with running(name, directory) as caller, asyncio.timeout(3 * sizes.timeout_s):
            before_s = caller.cpu_s()
            times_ms, rate = await caller.load(SLOW_USERS, SHORT_STEPS, 6 * sizes.round_s)
            cpu_ms = 1_000 * (caller.cpu_s() - before_s) / len(times_ms)
    emit_quantiles(emit, name, "slow_turn_ms", "ms", params := {"users": SLOW_USERS}, times_ms)
    emit(name, "slow_turns_per_s", rate, "1/s", params)
    emit(name, "cpu_ms_per_turn", cpu_ms, "ms", params)


async def long_turns(emit: Emit, name: str, steps: int, sizes: Sizes) -> None:
    """Measure `step_ms` and `written_kib_per_step` at one length. Both include the turn's own cost."""
    total = sizes.steps_total
    with scratch() as directory:
        async with running(name, directory) as caller:
            before = written_bytes(directory)
            async with asyncio.timeout(sizes.timeout_s):
                # One user, so that both lengths use one shard.
                times_ms = [await caller.time_ms("user0", steps) / steps for _ in range(total // steps)]
        after = written_bytes(directory)
    emit(name, "step_ms", sum(times_ms) / len(times_ms), "ms", {"steps": steps}, times_ms)
    if before is None or after is None:
        print("skipping written_kib_per_step: set TMPDIR to a directory on a Linux block device", file=sys.stderr)
    else:
        emit(name, "written_kib_per_step", (after - before) / 1_024 / total, "KiB", {"steps": steps})


def written_bytes(directory: Path) -> int | None:
    """Sync, and return the bytes ever written to the directory's device, or None if it has no such counter.

    The counters of processes are of no use: Linux charges a whole folio, up to megabytes, for each small overwrite.
    """
    device = directory.stat().st_dev
    counters = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat")
    os.sync()
    return int(counters.read_text().split()[6]) * SECTOR_BYTES if counters.exists() else None


@contextmanager
def scratch() -> Iterator[Path]:
    """Yield a temporary directory."""
    with tempfile.TemporaryDirectory(prefix="coordinator-bench-") as directory:
        yield Path(directory)


@asynccontextmanager
async def running(name: str, directory: Path) -> AsyncIterator[Caller]:
    """Start a system, warm it up, and stop it cleanly at the end."""
    async with Testbed(directory) as testbed, aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0)) as http:
        others = set(psutil.Process().children())
        caller = Caller(await SYSTEMS[name](testbed, http))
        # These turns have no steps, so that they leave no results to flush during a measurement.
        async with asyncio.timeout(START_TIMEOUT_S):
            await asyncio.gather(*(caller.time_ms(f"user{number}", 0) for number in range(CLIENTS)))
        for root in {*psutil.Process().children(), *testbed.processes.values()} - others:  # PostgreSQL is no child.
            caller.processes |= {root, *root.children(recursive=True)}
        yield caller


@contextmanager
def reporting_failure(emit: Emit, name: str, params: Params) -> Iterator[None]:
    """Report a system that cannot be installed or a case that fails, and continue with the others."""
    try:
        yield
    except InstallError as error:
        print(f"skipping {name}: {error}", file=sys.stderr)
    except (TurnError, TimeoutError, WaitTimeout, CalledProcessError) as error:
        print(f"FAILED: {name} with {dict(params)}: {str(error) or 'timed out'}", file=sys.stderr)
        emit(name, "failed", 1, "cases", params)
