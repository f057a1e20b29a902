"""Generated handlers with branches, races, closures, caught errors and output, replayed after crashes."""

from __future__ import annotations

import asyncio
import itertools
import json
from contextlib import nullcontext
from dataclasses import dataclass, field
from pathlib import Path
from random import Random
from typing import Any

from hypothesis import given, settings
from hypothesis import strategies as st

from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model.errors import TaskCancelled
from tests.support.examples import examples
from worker_agent import App, Context, Step
from worker_agent.common.protocol.requests import Append, Invocation, JournalEntry, ReadJournal
from worker_agent.common.protocol.settings import SdkSettings
from worker_agent.errors import NonDeterministic
from worker_agent.handler.runner import Runner

SETTINGS = SdkSettings.from_config(ClusterConfig(), Path("unused"))
Program = list[tuple[str, Any]]


def blocks(statement: st.SearchStrategy[Any]) -> st.SearchStrategy[Program]:
    return st.lists(statement, min_size=1, max_size=4)


STATEMENTS = st.recursive(
    st.tuples(st.sampled_from(["step", "closure", "emit", "limited", "race", "timeout"]), st.sampled_from("ab")),
    lambda inner: (
        st.tuples(st.sampled_from(["loop", "nested", "if"]), blocks(inner))
        | st.tuples(st.just("gather"), st.lists(blocks(inner), min_size=2, max_size=3))
    ),
    max_leaves=12,
)


class Unavailable(Exception):
    """A failure that the handler catches."""


@dataclass
class Store:
    """A journal as one attempt sees it. A crash loses the output that is not durable yet."""

    journal: list[JournalEntry]
    calls_left: int
    random: Random
    buffered: list[JournalEntry] = field(default_factory=list)

    async def call(self, request: Any) -> Any:
        self.calls_left -= 1
        if isinstance(request, Append) and self.calls_left >= 0:
            self.buffered += request.entries
            if self.random.random() < 0.7 or any(each.kind == "step" for each in request.entries):
                self.journal += self.buffered
                self.buffered = []
        await pause(self.random)
        if self.calls_left <= 0:
            raise TaskCancelled("crashed")
        if isinstance(request, ReadJournal):
            ordered = sorted(self.journal, key=lambda each: each.kind in ("output", "retraction"))
            end = int(request.cursor or 0) + 20
            return ordered[end - 20 : end], str(end) if end < len(ordered) else ""
        return 1


async def pause(random: Random) -> None:
    for _ in range(random.randrange(4)):
        await asyncio.sleep(0)


@dataclass
class World:
    """Runs a program, and checks each result against what happened at the same place in earlier attempts."""

    random: Random
    nonces: itertools.count[int] = field(default_factory=itertools.count)
    owners: dict[int, tuple[str, int]] = field(default_factory=dict)
    """The place and input of the call that returned each nonce."""
    settled: dict[str, Any] = field(default_factory=dict)
    """The outcomes that no later attempt may change, by place in the program."""
    winners: dict[str, int] = field(default_factory=dict)
    limit: asyncio.Semaphore = field(init=False)

    async def tool(self, place: str, previous: int) -> int:
        assert place not in self.settled, "a finished step ran again"
        await pause(self.random)
        if self.random.random() < 0.2:
            raise Unavailable(place)
        self.owners[nonce := next(self.nonces)] = place, previous
        return nonce

    async def run(self, ctx: Context, program: Program, at: str, branch: str, value: int) -> tuple[int, list[Any]]:
        """Return the last value, and the expected output: texts, and lists of concurrent sequences."""
        output: list[Any] = []
        failed: list[str] = []
        for number, (kind, body) in enumerate(program):
            place = f"{at}.{number}({value})"
            await pause(Random(place))  # Who gets a semaphore first must not be left to chance.
            if kind == "emit":
                await ctx.emit(place)
                output.append(place)
            elif kind == "gather":
                runs = (self.run(ctx, each, f"{place}|{n}", f"{place}|{n}", value) for n, each in enumerate(body))
                results = await asyncio.gather(*runs)
                value = results[-1][0]
                output.append([each[1] for each in results])
            elif kind in ("race", "timeout"):
                value = await self.race(ctx, place, value, is_timeout=kind == "timeout")
            elif kind == "nested":
                value, inner = await ctx.step("nested", self.run, ctx, body, place, branch, value)
                output += inner
            elif kind in ("loop", "if"):
                for turn in range(3 if kind == "loop" else value % 2):
                    value, inner = await self.run(ctx, body, f"{place}*{turn}", branch, value)
                    output += inner
            else:
                try:
                    async with self.limit if kind == "limited" else nullcontext():
                        result = await self.call(ctx, kind == "closure", body, place, branch, value)
                except Unavailable as error:
                    assert error.args == (place,), "a step got another one's failure"  # noqa: PT017
                    failed.append(place)
                    continue
                assert self.owners[result] == (place, value), "a step got another one's result"
                assert self.settled.setdefault(place, result) == result
                self.settled |= dict.fromkeys(failed)
                value = result
        return value, output

    async def race(self, ctx: Context, place: str, value: int, is_timeout: bool) -> int:
        """Book the winner of two branches, one of which starts late or is a timeout."""

        async def late() -> None:
            await asyncio.sleep(0.002)
            if not is_timeout:
                await ctx.step("late", self.dawdle, place)

        racers = [asyncio.create_task(ctx.step("early", self.dawdle, place)), asyncio.create_task(late())]
        await asyncio.wait(racers, return_when=asyncio.FIRST_COMPLETED)
        winner = [each.cancel() for each in racers].index(False)
        racers[winner].result()
        await ctx.step("book", str, [place, winner])
        assert self.winners.setdefault(place, winner) == winner, "both branches of a race were booked"
        return value

    async def dawdle(self, place: str) -> None:
        await asyncio.sleep(self.random.choice([0, 0.002, 0.005]))

    async def call(self, ctx: Context, is_closure: bool, name: str, place: str, branch: str, value: int) -> int:
        if is_closure:
            return await ctx.step(Step(f"{name} {hash(branch)}", inputs=[]), lambda: self.tool(place, value))
        return await ctx.step(name, self.tool, place, value)


def check_order(expected: list[Any], positions: dict[str, int], after: int) -> int:
    """Remove the expected output from `positions`, checking its order. Return its last position."""
    for item in expected:
        if isinstance(item, str):
            assert positions[item] > after
            after = positions.pop(item)
        else:  # Only the order within each branch, and after what came before it, is promised.
            for branch in item:
                check_order(branch, positions, after)
    return after


async def check(program: Program, crashes: list[int], random: Random) -> None:
    world, app = World(random), App()
    journal: list[JournalEntry] = []

    @app.task
    async def handler(ctx: Context) -> Any:
        world.limit = asyncio.Semaphore()
        return await world.run(ctx, program, "", "", -1)

    async def attempt(number: int, calls: int) -> str:
        store = Store(journal, calls, random)
        try:
            result, *_ = await Runner(app, SETTINGS).run(
                Invocation("t", number, "handler", "", "{}", "t", {}, patience_s=0.5), store
            )
        except TaskCancelled:
            result = ""
        except NonDeterministic:
            assert "timeout" in str(program), "an unchanged program was paused"  # A slow replay can lose to a timer.
            result = ""
        else:
            journal.extend(store.buffered)
        store.calls_left = 0
        await asyncio.gather(*asyncio.all_tasks() - {asyncio.current_task()}, return_exceptions=True)
        return result

    for number, calls in enumerate(crashes, 1):
        await attempt(number, calls)
    if not (result := await attempt(len(crashes) + 1, 10**9)):
        return
    visible: dict[int, str] = {}
    for index, entry in enumerate((each for each in journal if each.kind in ("output", "retraction")), 1):
        if entry.kind == "output":
            visible[index] = json.loads(entry.value)
        else:
            for retracted in json.loads(entry.value):
                del visible[retracted]
    positions = {text: index for index, text in visible.items()}
    assert len(positions) == len(visible), "output was repeated"
    check_order(json.loads(result)[1], positions, 0)
    assert not positions, "abandoned output was not retracted"


@settings(max_examples=examples(150))
@given(blocks(STATEMENTS), st.lists(st.integers(2, 25), min_size=1, max_size=4), st.integers())
def test_a_replay_gives_each_call_its_own_outcome_once(program: Program, crashes: list[int], seed: int) -> None:
    asyncio.run(check(program, crashes, Random(seed)))
