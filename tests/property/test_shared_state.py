"""Run random programs of one user side by side, while attempts are killed and the owner fails over.

Every write adds a unique token to a value, a file or a log. A task that succeeds must have left each of its tokens
once, and no token may be there twice.
"""

from __future__ import annotations

import asyncio
import itertools
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from random import Random
from typing import Any

import pytest

from coordinator.api.v1 import task_pb2
from coordinator.common.model.errors import TaskFailed
from tests.support.drivers.failing_cluster import FailingCluster
from worker_agent import App, Context
from worker_agent.testing import AppTester

PLACES = ("a", "b", "a.txt", "b.txt")
"""Two state keys and two files."""
PLAIN_KINDS = ("update", "update", "around step", "around wait", "read in step", "append", "step", "commit")
TRANSACTION_KINDS = ("transaction", "transaction in step", "number in log", "number in keys")
OWN_TASK_KINDS = ("around wait", "commit")


@dataclass
class Operation:
    kind: str
    place: str
    token: str
    programs: list[list[Operation]] = field(default_factory=list)
    """Those of a `gather`, or that of a child."""


def generate(random: Random, kinds: Sequence[str], tokens: Iterator[int], depth: int = 0) -> list[Operation]:
    program = []
    for _ in range(random.randint(1, 3 if depth == 0 else 2)):
        kind = random.choice([*kinds, "gather", "child"] if depth == 0 else kinds)
        operation = Operation(kind, random.choice(PLACES), f"t{next(tokens)}")
        if kind == "gather":
            in_branch = [each for each in kinds if each not in OWN_TASK_KINDS]
            operation.programs = [generate(random, in_branch, tokens, depth + 1) for _ in range(2)]
        elif kind == "child":
            operation.programs = [generate(random, kinds, tokens, depth + 1)]
        program.append(operation)
    return program


def tokens_of(program: list[Operation]) -> Iterator[str]:
    for operation in program:
        if operation.kind not in ("step", "commit", "gather", "child"):
            yield operation.token
        for inner in operation.programs:
            yield from tokens_of(inner)


async def read(ctx: Context, place: str) -> str:
    if not place.endswith(".txt"):
        return str(await ctx.state.get(place, ""))
    async with ctx.workspace_path() as path:
        return (path / place).read_text() if (path / place).exists() else ""


async def write(ctx: Context, place: str, text: str) -> None:
    if not place.endswith(".txt"):
        await ctx.state.put(place, text)
        return
    async with ctx.workspace_path() as path:
        (path / place).write_text(text)


async def update(ctx: Context, place: str, token: str) -> None:
    await write(ctx, place, f"{await read(ctx, place)} {token}")


async def update_in_transaction(ctx: Context, place: str, token: str) -> None:
    await ctx.transaction(token, update, ctx, place, token)


async def number_in_log(ctx: Context, token: str) -> None:
    await ctx.state.append("numbered", [await ctx.state.length("numbered"), token])


async def number_in_keys(ctx: Context, token: str) -> None:
    await ctx.state.put(f"item/{len(await ctx.state.keys('item/'))}", token)


async def work() -> None:
    for _ in range(20):
        await asyncio.sleep(0)


async def perform(ctx: Context, operation: Operation) -> None:
    place = operation.place
    token = operation.token
    match operation.kind:
        case "update":
            await update(ctx, place, token)
        case "around wait" if place.endswith(".txt"):
            async with ctx.workspace_path():  # Opening it again after the wait would replace the read.
                old = await read(ctx, place)
                await ctx.sleep(0)
                await write(ctx, place, f"{old} {token}")
        case "around step" | "around wait":
            old = await read(ctx, place)
            await (ctx.step(token, work) if operation.kind == "around step" else ctx.sleep(0))
            await write(ctx, place, f"{old} {token}")
        case "read in step" if place.endswith(".txt"):
            async with ctx.workspace_path() as path:
                (path / place).write_text(f"{await ctx.step(token, read, ctx, place)} {token}")
        case "read in step":
            await write(ctx, place, f"{await ctx.step(token, read, ctx, place)} {token}")
        case "append":
            await ctx.state.append("log", token)
        case "step":
            await ctx.step(token, work)
        case "commit":
            await ctx.commit()
        case "transaction":
            await update_in_transaction(ctx, place, token)
        case "transaction in step":
            await ctx.step(token, update_in_transaction, ctx, place, token)
        case "number in log":
            await ctx.transaction(token, number_in_log, ctx, token)
        case "number in keys":
            await ctx.transaction(token, number_in_keys, ctx, token)
        case "gather":
            await asyncio.gather(*(execute(ctx, each) for each in operation.programs))
        case "child":
            await ctx.call(execute, {"program": operation.programs[0]})


app = App()


@app.task
async def execute(ctx: Context, program: list[Operation]) -> None:
    for operation in program:
        await perform(ctx, operation)


@app.task
async def stored_tokens(ctx: Context) -> list[str]:
    tokens = [token for place in PLACES for token in (await read(ctx, place)).split()]
    tokens += await ctx.state.entries("log")
    tokens += [await ctx.state.get(key) for key in await ctx.state.keys("item/")]
    for position, (number, token) in enumerate(await ctx.state.entries("numbered")):
        assert number == position
        tokens.append(token)
    return tokens


class FailingTester(AppTester):
    _cluster_type = FailingCluster
    _cluster: FailingCluster

    async def cause_faults(self, random: Random) -> None:
        cluster = self._cluster
        await work()  # Until the tasks are stored. Nobody would submit them again.
        for _ in range(6):
            for _ in range(random.randint(1, 6)):
                await cluster.until_write()
            for _ in range(random.randrange(12)):
                await asyncio.sleep(0)
            if random.random() < 0.4:
                cluster.fail_over()
            elif cluster.running:
                random.choice(list(cluster.running.values())).stop(task_pb2.ATTEMPT_OUTCOME_RELEASED, "killed")


KINDS = {"plain": PLAIN_KINDS, "transactions": TRANSACTION_KINDS, "mixed": PLAIN_KINDS + TRANSACTION_KINDS}
SEEDS: list[Any] = [*range(5), *(pytest.param(seed, marks=pytest.mark.campaign) for seed in range(5, 150))]


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("style", KINDS)
async def test_a_task_that_succeeds_has_left_each_of_its_tokens_once(style: str, seed: int) -> None:
    random = Random(f"{style} {seed}")
    tokens = itertools.count()
    programs = [generate(random, KINDS[style], tokens) for _ in range(3)]
    expected: list[str] = []
    async with FailingTester(app) as tester:
        faults = asyncio.create_task(tester.cause_faults(random))
        task_ids = [tester.send(execute, {"program": each}, user="ann") for each in programs]
        errors = []
        for task_id, program in zip(task_ids, programs, strict=True):
            try:
                await tester.result(task_id)
                expected += tokens_of(program)
            except TaskFailed as error:
                errors.append(str(error))
        faults.cancel()
        stored = Counter(await tester.run(stored_tokens, user="ann"))

    assert not [token for token in expected if token not in stored], f"an update was lost in {programs}"
    assert max(stored.values(), default=1) == 1, f"an update was repeated in {programs}"
    for message in errors:
        assert style != "transactions", message
        assert "StaleRead" in message or "has changed and not committed" in message, message
