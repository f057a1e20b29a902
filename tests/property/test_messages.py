"""Generated handlers that take messages, with crashes, interruptions, and messages that leave the queue meanwhile."""

from __future__ import annotations

import asyncio
import json
from dataclasses import dataclass, field
from random import Random
from typing import Any

from hypothesis import example, given, settings
from hypothesis import strategies as st

from coordinator.common.model.errors import TaskCancelled
from tests.property.test_replay import SETTINGS, Program, Store, blocks, pause
from tests.support.examples import examples
from worker_agent import App, Context
from worker_agent.common.protocol.requests import Invocation, JournalEntry, TakePending
from worker_agent.handler.runner import Runner

STATEMENTS = st.recursive(
    st.tuples(st.sampled_from(["step", "take"]), st.none()),
    lambda inner: (
        st.tuples(st.sampled_from(["loop", "if"]), blocks(inner))
        | st.tuples(st.just("gather"), st.lists(blocks(inner), min_size=2, max_size=2))
    ),
    max_leaves=8,
)
ENDINGS = st.lists(st.tuples(st.integers(2, 20), st.sampled_from(["crash", "interrupt", "give back"])), max_size=4)


@dataclass
class Queue:
    """The user's line. Messages arrive at random."""

    random: Random
    waiting: list[str] = field(default_factory=list)
    count: int = 0

    def take(self, request: TakePending) -> list[tuple[str, str]]:
        if self.random.random() < 0.5:
            self.count += 1
            self.waiting.append(f"m{self.count}")
        free = [each for each in self.waiting if each not in request.known_ids]
        new = [each for each in free if each not in request.recorded_ids][: request.room]
        return [(each, json.dumps({"text": each})) for each in free if each in new or each in request.recorded_ids]


@dataclass
class World:
    """Checks each take and step against what happened at the same place in earlier attempts."""

    random: Random
    takes: dict[str, list[str]] = field(default_factory=dict)
    """What a replay must return, by place."""
    finished: set[str] = field(default_factory=set)
    seen: list[str] = field(default_factory=list)
    """The messages of the current attempt."""

    async def tool(self, call: str) -> str:
        assert call not in self.finished, "a finished step ran again"
        await pause(self.random)
        return call

    async def run(self, ctx: Context, program: Program, at: str, texts: list[str]) -> list[str]:
        for number, (kind, body) in enumerate(program):
            place = f"{at}.{number}"
            await pause(Random(place))
            if kind == "take":
                taken = [each.arguments["text"] for each in await ctx.take_pending(place)]
                assert self.takes.setdefault(place, taken) == taken, "a retry took other messages"
                self.seen += taken
                texts = texts + taken
            elif kind == "step":
                call = f"{place}{texts}"
                assert await ctx.step(place, self.tool, call) == call
                self.finished.add(call)
            elif kind == "gather":
                runs = (self.run(ctx, each, f"{place}|{n}", texts) for n, each in enumerate(body))
                texts = (await asyncio.gather(*runs))[-1]
            else:
                for turn in range(2 if kind == "loop" else len(texts) % 2):
                    texts = await self.run(ctx, body, f"{place}*{turn}", texts)
        return texts


@dataclass
class MessageStore(Store):
    queue: Queue = field(kw_only=True)

    async def call(self, request: Any) -> Any:
        reply = await super().call(request)
        return self.queue.take(request) if isinstance(request, TakePending) else reply


async def check(program: Program, endings: list[tuple[int, str]], random: Random) -> None:
    world, queue, app = World(random), Queue(random), App()
    journal: list[JournalEntry] = []
    interruptions, is_plain = 0, True

    @app.task(serial=True)
    async def handler(ctx: Context, text: str) -> Any:
        return await world.run(ctx, program, "", [])

    for number, (calls, ending) in enumerate([*endings, (10**9, "")], 1):
        store, world.seen = MessageStore(journal, calls, random, queue=queue), []
        invocation = Invocation("t", number, "handler", "ann", '{"text": ""}', "t", {}, restarts=interruptions)
        try:
            changes = (await Runner(app, SETTINGS).run(invocation, store)).changes
        except TaskCancelled:
            pass
        else:
            assert len(set(world.seen)) == len(world.seen), "a message was taken twice"
            assert sorted(changes.taken) == sorted(world.seen), "the commit and the handler disagree"
            assert set(world.seen) <= set(queue.waiting), "it took a message that has run by itself"
        store.calls_left = 0
        await asyncio.gather(*asyncio.all_tasks() - {asyncio.current_task()}, return_exceptions=True)
        interruptions += ending == "interrupt"
        if ending == "give back":
            del queue.waiting[: random.randrange(3)]
        is_plain &= ending == "crash"
        if not is_plain:
            world.takes.clear()


@settings(max_examples=examples(100))
@example(
    [("loop", [("gather", [[("take", None), ("take", None)], [("take", None), ("step", None)]])])], [(7, "crash")], -798
)
@given(blocks(STATEMENTS), ENDINGS, st.integers())
def test_a_turn_commits_exactly_the_messages_that_it_saw(
    program: Program, endings: list[tuple[int, str]], seed: int
) -> None:
    asyncio.run(check(program, endings, Random(seed)))
