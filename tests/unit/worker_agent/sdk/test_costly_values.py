"""Values with many items in a shared handler process. The limits are lowered, so that a few hundred count as many."""

import asyncio
import json
import threading
from collections.abc import Awaitable, Callable
from typing import Annotated, Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from pydantic import BaseModel, Field

from coordinator.common.model.errors import InvalidRequest
from coordinator.features.tasks import pacing
from coordinator.features.tasks.pacing import OverBudget, Pace, current_pace, limited, loads
from coordinator.features.tasks.payloads import to_json
from worker_agent import App, Context
from worker_agent.sdk.errors import NeedsOwnProcess, Suspended
from worker_agent.sdk.payloads import ResultType, decoder
from worker_agent.sdk.replay import codec
from worker_agent.sdk.replay.identity import digest
from worker_agent.sdk.runner import Runner
from worker_agent.sdk.runtime import Invocation, Runtime
from worker_agent.sdk.testing import AppTester

MANY = list(range(5_000))
"""Too many for the event loop."""
VERY_MANY = list(range(50_000))
"""Too many for a shared process."""
COLLIDING = {each * (2**61 - 1) for each in range(500)}


class Cluster:
    """Runs attempts as if their process were shared, until they ask for their own."""

    def __init__(self) -> None:
        self.moves = 0
        self.items_on_loop = 0
        self.items_in_threads = 0
        self.before_move: Callable[[], object] = lambda: None


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch) -> Cluster:
    cluster, run, spend, isolated = Cluster(), Runner.run, Pace.spend, set()

    async def run_shared(self: Runner, invocation: Invocation, runtime: Runtime) -> Any:
        try:
            return await run(self, invocation._replace(is_shared=invocation.task_id not in isolated), runtime)
        except NeedsOwnProcess:
            isolated.add(invocation.task_id)
            cluster.moves += 1
            cluster.before_move()
            raise Suspended from None

    def count(self: Pace, items: int) -> None:
        spend(self, items)
        if threading.current_thread() is threading.main_thread():
            cluster.items_on_loop += items
        else:
            cluster.items_in_threads += items

    monkeypatch.setattr(Runner, "run", run_shared)
    monkeypatch.setattr(Pace, "spend", count)
    monkeypatch.setattr(codec, "LOOP_ITEMS_MAX", 1_000)
    monkeypatch.setattr(codec, "SHARED_ITEMS_MAX", 20_000)
    monkeypatch.setattr(pacing, "NATIVE_ITEMS_MAX", 2_000)
    monkeypatch.setattr(pacing, "SHORT_CHARS_MAX", 2_000)
    return cluster


def make_tester(function: Callable[..., Any], replay: bool = False) -> AppTester:
    app = App()
    app.task(name="turn")(function)

    @app.task
    async def child(size: int = 0, items: Any = None) -> list[int]:
        return list(range(size))

    tester = AppTester(app, replay=replay)
    tester.state["ann"] |= {"many": MANY, "very many": VERY_MANY, "log": [MANY[:300]] * 20}
    return tester


async def typed() -> list[int]:
    return MANY


async def colliding() -> set[int]:
    return COLLIDING


async def size(items: list[int]) -> int:
    return len(items)


PATHS: dict[str, Callable[[Context], Awaitable[Any]]] = {
    "get": lambda ctx: ctx.state.get("many"),
    "put": lambda ctx: ctx.state.put("key", MANY),
    "long integers": lambda ctx: ctx.state.put("key", [10**4000] * 5),
    "append": lambda ctx: ctx.state.append("new", MANY),
    "tail": lambda ctx: ctx.state.tail("log", 20),
    "step argument": lambda ctx: ctx.step("step", size, MANY),
    "step result": lambda ctx: ctx.step("step", lambda: MANY),
    "typed step result": lambda ctx: ctx.step("step", typed),
    "colliding step result": lambda ctx: ctx.step("step", colliding),
    "child argument": lambda ctx: ctx.submit("child", {"items": MANY}),
    "child result": lambda ctx: ctx.call("child", {"size": len(MANY)}),
    "emit": lambda ctx: ctx.emit(MANY),
    "cache": lambda ctx: ctx.cache.get_or_load("key", typed),
    "schedule": lambda ctx: ctx.schedule("name", "child", {"items": MANY}, every_s=3600),
}


@pytest.mark.parametrize("path", PATHS)
async def test_many_items_are_handled_beside_the_loop_also_in_a_replay(cluster: Cluster, path: str) -> None:
    values = []

    async def turn(ctx: Context) -> None:
        values.append(await PATHS[path](ctx))
        assert cluster.items_in_threads >= len(COLLIDING)
        await ctx.sleep(60)

    async with make_tester(turn, replay=True) as tester:
        await tester.run("turn", user="ann")
    assert values[0] == values[1]
    assert cluster.moves == 0


async def test_a_result_is_encoded_beside_the_loop_without_running_the_handler_again(cluster: Cluster) -> None:
    def turn(ctx: Any) -> Any:
        return [ctx.attempt, VERY_MANY]

    assert await make_tester(turn).run("turn") == [1, VERY_MANY]
    assert cluster.items_in_threads >= len(VERY_MANY) > cluster.items_on_loop


async def test_small_values_and_long_strings_stay_on_the_loop(cluster: Cluster) -> None:
    text = 'a, [b], {"c"} \\' * 30_000

    async def record() -> bytes:
        return bytes(1_500_000)

    async def turn(ctx: Context) -> Any:
        await ctx.step("record", record)
        await asyncio.sleep(0)
        await ctx.state.put("text", text)
        return await ctx.step("step", size, [1, 2]), await ctx.state.get("text") == text

    assert await make_tester(turn).run("turn", user="ann") == [2, True]
    assert (cluster.moves, cluster.items_in_threads) == (0, 0)


async def test_many_small_values_in_a_row_let_other_tasks_run(cluster: Cluster) -> None:
    events: list[str] = []

    async def turn(ctx: Context) -> None:
        asyncio.get_running_loop().call_soon(events.append, "other")
        for _ in range(20):
            await ctx.state.put("key", MANY[:200])
        events.append("done")

    await make_tester(turn).run("turn", user="ann")
    assert events == ["other", "done"]


async def test_calls_keep_their_order_and_their_values(cluster: Cluster) -> None:
    async def turn(ctx: Context) -> Any:
        state, large, small = ctx.state, {"items": list(MANY)}, [[1]]

        async def change() -> None:
            large["items"].clear()
            small[0].clear()

        calls = [state.put("a", large), state.get("a"), state.put("b", MANY), state.put("b", small), ctx.emit(MANY)]
        return (await asyncio.gather(*calls, ctx.emit(1), state.put("c", MANY), state.delete("c"), change()))[1]

    tester = make_tester(turn)
    assert await tester.run("turn", user="bob") == {"items": MANY}
    assert tester.state["bob"] == {"a": {"items": MANY}, "b": [[1]]}
    assert tester.output == [MANY, 1]


class Note(BaseModel):
    items: list[int]


@pytest.mark.parametrize("shape", ["deep", "model"])
async def test_a_change_to_a_part_that_was_not_copied_is_an_error(cluster: Cluster, shape: str) -> None:
    async def turn(ctx: Context) -> None:
        note = Note(items=list(MANY))
        value = note if shape == "model" else [*([each] for each in MANY), note.items]

        async def change() -> None:
            note.items[-1] = -1

        await asyncio.gather(ctx.state.put("unchanged", value), asyncio.sleep(0))
        with pytest.raises(InvalidRequest, match="another branch of the handler changed a value"):
            await asyncio.gather(ctx.state.put("changed", value), change())

    tester = make_tester(turn)
    await tester.run("turn", user="bob")
    assert list(tester.state["bob"]) == ["unchanged"]


@pytest.mark.parametrize("source", ["state", "child", "journal"])
async def test_reading_very_many_items_moves_the_attempt_and_repeats_nothing(cluster: Cluster, source: str) -> None:
    effects = []

    async def pay(prompt: str) -> None:
        effects.append(prompt)

    async def turn(ctx: Context) -> int:
        await ctx.step("pay", pay, await ctx.state.get("prompt", "first"))
        await ctx.emit("paid")
        if source == "journal":
            items = await ctx.step("make", lambda: VERY_MANY)
            await ctx.sleep(60)
            return len(items)
        try:
            return len(await (ctx.state.get("very many") if source == "state" else ctx.call("child", {"size": 50_000})))
        except BaseException:
            return 0  # That does not help.

    tester = make_tester(turn, replay=source == "journal")
    cluster.before_move = lambda: tester.state["ann"].update(prompt="changed meanwhile")
    assert await tester.run("turn", user="ann") == len(VERY_MANY)
    assert (cluster.moves, effects, tester.output) == (1, ["first"], ["paid"])


@pytest.mark.parametrize("effect", ["enclosing step", "concurrent step", "failed step", "reservation", "own write"])
async def test_an_attempt_stays_if_moving_would_repeat_an_effect(cluster: Cluster, effect: str) -> None:
    async def turn(ctx: Context) -> int:
        started, finished = asyncio.Event(), asyncio.Event()

        async def read() -> int:
            await started.wait()
            items = await ctx.state.get("very many")
            finished.set()
            return len(items)

        async def work() -> None:
            started.set()
            await finished.wait()

        if effect == "concurrent step":
            return (await asyncio.gather(read(), ctx.step("work", work)))[0]
        started.set()
        if effect == "enclosing step":
            return await ctx.step("read", read)
        if effect == "failed step":
            with pytest.raises(ValueError, match="literal"):
                await ctx.step("fail", int, "x")
        elif effect == "reservation":
            await ctx.quota.reserve(1)
        else:
            await ctx.state.put("very many", VERY_MANY)
        return await read()

    assert await make_tester(turn).run("turn", user="ann") == len(VERY_MANY)
    assert cluster.moves == 0
    assert cluster.items_in_threads >= len(VERY_MANY)


async def test_a_batch_stays(cluster: Cluster) -> None:
    app = App()

    @app.batch(size=1, wait_s=1)
    async def batch(ctx: list[Context]) -> list[int]:
        return [len(await each.state.get("key")) for each in ctx]

    tester = AppTester(app)
    tester.state["ann"]["key"] = VERY_MANY
    assert (await tester.run("batch", user="ann"), cluster.moves) == (len(VERY_MANY), 0)


async def test_a_user_does_not_wait_for_anothers_value_and_cancelling_stops_the_work() -> None:
    async def stay() -> None:
        pass

    def endless() -> None:
        pacing.spend(1_000_000)
        loop.call_soon_threadsafe(started.set)
        while True:
            pacing.spend(0)

    loop, started, ann = asyncio.get_running_loop(), asyncio.Event(), codec.Codec("ann", stay)
    work = asyncio.create_task(ann.run(endless))
    await started.wait()
    try:
        await codec.Codec("bob", stay).run(pacing.spend, 1_000_000)
    finally:
        work.cancel()
    await ann.run(pacing.spend, 1_000_000)


class Leaf(BaseModel):
    type: str = "leaf"
    data: bytes = b"\xff"
    default: tuple[int, ...] = (1, 2)


class Tree(BaseModel):
    children: list["Tree | Leaf"]
    weights: dict[int, float]
    tags: Annotated[frozenset[int], Field(max_length=3)]


def in_background(function: Callable[..., Any], *args: Any) -> Any:
    token = current_pace.set(Pace(float("inf"), is_background=True, items=1 << 30))
    try:
        return function(*args)
    finally:
        current_pace.reset(token)


def test_paced_validation_gives_the_same_values_and_refusals() -> None:
    inner = Tree(children=[Leaf()], weights={1: 0.5}, tags=frozenset({1}))
    tree, kind = Tree(children=[inner, Leaf()], weights={}, tags=frozenset()), ResultType(decoder(Tree), True)
    assert in_background(kind.store, tree, "it", 1000) == kind.store(tree, "it", 1000) == (to_json(tree), tree)
    with pytest.raises(InvalidRequest, match="another value"):
        in_background(ResultType(decoder(set[int]), True).store, {"1"}, "it", 1000)


@pytest.mark.parametrize("hint", [set[int], frozenset[int], list[Any], tuple[int, ...], dict[int, int]])
def test_validation_returns_to_python_after_each_item(hint: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    pauses: list[int] = []
    monkeypatch.setattr(Pace, "spend", lambda _, items: pauses.append(items))
    in_background(
        decoder(hint), to_json(dict.fromkeys(COLLIDING, 0) if hint == dict[int, int] else COLLIDING, converts_keys=True)
    )
    assert pauses.count(0) >= len(COLLIDING)


VALUES = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False, allow_infinity=False) | st.text(),
    lambda inner: st.lists(inner) | st.dictionaries(st.text(), inner),
    max_leaves=10,
)


@given(VALUES)
def test_paced_json_equals_native_json(value: Any) -> None:
    text = to_json(value)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(pacing, "NATIVE_ITEMS_MAX", 1)
        patch.setattr(pacing, "SHORT_CHARS_MAX", 0)
        paced = [in_background(*call) for call in ((to_json, value), (digest, value), (loads, text))]
    assert paced == [text, digest(value), value]


@pytest.mark.parametrize("item", ["0", "[]", '""', '"\\""', '"\\\\"', "{}", "1" * 1000], ids=lambda item: item[:4])
def test_no_kind_of_item_escapes_the_count(item: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pacing, "SHORT_CHARS_MAX", 0)
    json.loads(text := f"[{','.join([item] * 2_000)}]")
    with limited(1_000), pytest.raises(OverBudget):
        loads(text)
