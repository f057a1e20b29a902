"""Generated handlers that wait and commit beside concurrent branches, and are suspended and crash at random."""

from __future__ import annotations

import asyncio
import itertools
import json
from collections import Counter
from dataclasses import dataclass, field
from random import Random
from typing import Any

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from coordinator.common.model.errors import TaskCancelled
from tests.property.test_replay import SETTINGS, Program, blocks, pause
from tests.support.examples import examples
from tests.support.waiting import WAIT_S
from worker_agent import App, Context
from worker_agent.common.protocol.requests import (
    Append,
    Changes,
    Commit,
    DropSignals,
    Invocation,
    JournalEntry,
    ReadJournal,
    ReadState,
    Result,
    Signal,
    Transact,
    Wait,
    Wakeup,
)
from worker_agent.errors import StaleRead, Suspended
from worker_agent.handler.runner import Runner

STATEMENTS = st.recursive(
    st.tuples(st.sampled_from(["step", "count", "peek", "sleep", "wait_for", "select", "commit"]), st.none()),
    lambda inner: (
        st.tuples(st.sampled_from(["loop", "background"]), blocks(inner))
        | st.tuples(st.just("gather"), st.lists(blocks(inner), min_size=2, max_size=3))
    ),
    max_leaves=8,
)


@dataclass
class World:
    """The runtime of all attempts. A signal's value is its id, and another writer changes a key during every wait."""

    random: Random
    calls_left: int = 0
    now_ms: int = 1
    journal: list[JournalEntry] = field(default_factory=list)
    state: dict[str, str | None] = field(default_factory=dict)
    signals: dict[str, Signal] = field(default_factory=dict)
    numbers: itertools.count[int] = field(default_factory=itertools.count)
    seen: dict[str, Any] = field(default_factory=dict)
    """What this attempt has got at each place in the program."""
    settled: dict[str, Any] = field(default_factory=dict)
    """What some attempt had got when it made a commit point."""

    async def call(self, request: Any) -> Any:
        self.calls_left -= 1
        result = await self.serve(request) if self.calls_left >= 0 else None
        await pause(self.random)
        if self.calls_left <= 0:
            raise TaskCancelled("crashed")
        return result

    async def serve(self, request: Any) -> Any:
        match request:
            case Append(entries):
                self.journal += entries
            case Commit(changes, entries):
                self.journal += entries
                self.commit(changes)
            case Transact(_, changes, entry):
                self.journal.append(entry)
                self.commit(changes)
            case ReadJournal():
                return list(self.journal), ""
            case ReadState(key):
                return self.state.get(key.partition("/")[0])
            case DropSignals(ids) if self.random.random() < 0.7:  # Otherwise it arrives again.
                self.signals = {key: each for key, each in self.signals.items() if key not in ids}
            case Wait():
                return await self.wait(request)
        return self.now_ms

    def commit(self, changes: Changes) -> None:
        self.state |= changes.writes
        self.settled |= self.seen

    async def wait(self, request: Wait) -> Wakeup:
        if request.activity == "running" and self.random.random() < 0.5:
            await asyncio.Event().wait()
        if request.activity == "committed":
            self.state["other"] = str(next(self.numbers))
            if self.random.random() < 0.3:
                return Wakeup(self.now_ms, [], must_suspend=True)
        if request.signals and self.random.random() < 0.6:
            number = str(next(self.numbers))
            self.signals[number] = Signal(number, self.random.choice(request.signals), number, self.now_ms)
        oldest = {each.name: each for each in reversed(self.signals.values()) if each.name in request.signals}
        if not oldest:
            self.now_ms = max(self.now_ms, request.until_unix_ms)
        return Wakeup(self.now_ms, list(oldest.values()))

    async def run(self, ctx: Context, program: Program, at: str) -> None:
        started = []
        for number, (kind, body) in enumerate(program):
            place = f"{at}.{number}"
            if kind == "background":
                started.append(asyncio.create_task(self.run(ctx, body, f"{place}|")))
                started[-1].add_done_callback(lambda task: task.cancelled() or task.exception())
            elif kind == "gather":
                await asyncio.gather(*(self.run(ctx, each, f"{place}|{n}") for n, each in enumerate(body)))
            elif kind == "loop":
                for turn in range(2):
                    await self.run(ctx, body, f"{place}*{turn}")
            else:
                value = self.seen[place] = await self.do(ctx, kind, place)
                assert self.settled.get(place, value) == value, "a replay differs before a commit point"
        await asyncio.gather(*started)

    async def do(self, ctx: Context, kind: str, place: str) -> tuple[str, Any]:
        seconds = 1 + Random(place).randrange(10**6) / 1000
        if kind == "step" or ("|" in place and kind not in ("count", "peek")):  # Only the handler's own task waits.
            return "step", await ctx.step(place, self.tool)
        if kind == "count":
            return kind, await ctx.state.put(place, await ctx.state.get(place, 0) + 1)  # type: ignore[func-returns-value]
        if kind == "peek":
            # Branches that read one key may swap their entries (see the known issues), so each has its own name for it.
            return kind, await ctx.state.get(f"other/{place}" if "|" in place else "other")
        if kind == "sleep":
            started = await ctx.now(f"{place} start")
            await ctx.sleep(seconds)
            assert (await ctx.now(f"{place} end") - started).total_seconds() >= seconds - 0.001
            return kind, None
        if kind == "wait_for":
            return "signal", await ctx.wait_for("a", timeout_s=seconds)
        if kind == "commit":
            return kind, await ctx.commit()  # type: ignore[func-returns-value]
        selected = await ctx.select("a", "b", timeout_s=seconds)
        return "signal", selected and selected.value

    async def tool(self) -> int:
        await pause(self.random)
        return next(self.numbers)


async def check(program: Program, crashes: list[int], random: Random) -> None:
    world, app = World(random), App()

    @app.task
    async def handler(ctx: Context) -> None:
        await world.run(ctx, program, "")

    for number in itertools.count(1):
        world.calls_left, world.seen = crashes.pop() if crashes else 10**9, {}
        invocation = Invocation("t", number, "handler", "ann", "{}", "t", {}, may_resume=True)
        attempt = asyncio.create_task(Runner(app, SETTINGS).run(invocation, world))
        await asyncio.wait([attempt], timeout=WAIT_S)
        assert attempt.done(), "the attempt hangs"
        try:
            _, changes, _ = attempt.result()
            break
        except TaskCancelled, Suspended:
            world.calls_left = 0
            for task in (others := asyncio.all_tasks() - {asyncio.current_task()}):
                task.cancel()
            await asyncio.gather(*others, return_exceptions=True)
    world.commit(changes)
    counted = [place for place, (kind, _) in world.seen.items() if kind == "count"]
    assert {key: value for key, value in world.state.items() if key != "other"} == dict.fromkeys(counted, "1")
    taken = Counter(json.dumps(value) for kind, value in world.seen.values() if kind == "signal" and value is not None)
    assert set(taken.values()) <= {1}, "a signal was taken twice"


STEP, COUNT, PEEK = ("step", None), ("count", None), ("peek", None)
BUSY_BRANCH: Program = [
    ("loop", [STEP]),
    ("gather", [[STEP], [STEP], [STEP, COUNT, STEP]]),
    ("background", [PEEK, STEP, STEP]),
]
"""Its calls follow each other without a gap. A wait beside it must still go on once the replay is over."""


@settings(max_examples=examples(100))
@example(program=[("loop", [PEEK]), ("background", BUSY_BRANCH), ("select", None)], crashes=[15, 9, 4], seed=551)
@given(blocks(STATEMENTS), st.lists(st.integers(2, 25), max_size=4), st.integers())
def test_changes_commit_once_and_waits_keep_their_outcomes(program: Program, crashes: list[int], seed: int) -> None:
    asyncio.run(check(program, crashes, Random(seed)))


class ChildWorld(World):
    """Suspends a parent once. Its child changes a key."""

    async def serve(self, request: Any) -> Any:
        if isinstance(request, Wait):
            self.state["n"] = "5"
            return Wakeup(self.now_ms, [], must_suspend=True)
        if isinstance(request, Result) and not self.state:
            await asyncio.Event().wait()
        return ("null", "ann") if isinstance(request, Result) else await super().serve(request)


async def test_a_suspended_parent_keeps_its_reads_until_a_write_conflicts() -> None:
    world, app = ChildWorld(Random(1), calls_left=10**9), App()
    seen = []

    @app.task
    async def handler(ctx: Context) -> None:
        seen.append(n := await ctx.state.get("n", 0))
        await ctx.result("child")
        await ctx.state.put("n", n + 1)

    invocation = Invocation("t", 2, "handler", "ann", "{}", "t", {}, may_resume=True)
    for error in (Suspended, StaleRead):
        with pytest.raises(error):
            await Runner(app, SETTINGS).run(invocation, world)
    assert seen == [0, 0]
