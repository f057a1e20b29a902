"""Logs behave like lists, from a handler's `ctx.state` down to the rows of a real store and its write buffer."""

from __future__ import annotations

import asyncio
import json
import tempfile
from collections.abc import Awaitable, Callable, Iterable
from contextlib import closing
from copy import deepcopy
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coordinator.api.v1.state_pb2 import Mutation, ReadRequest, WriteRequest
from coordinator.common.config.settings import StateSettings
from coordinator.common.model import HASH_SPACE, WallMs
from coordinator.common.model.errors import InvalidRequest
from coordinator.common.model.logs import LogPage
from worker_agent import App, Context
from worker_agent.cluster.state import limits, logs, writes
from worker_agent.cluster.storage.buffer import WriteBuffer
from worker_agent.cluster.storage.interface import LogRecord, UserSize
from worker_agent.cluster.storage.store import ShardStore, create_store
from worker_agent.common.protocol.requests import Invocation, ReadKeys, ReadLog
from worker_agent.runtime.replay.calls import Replay
from worker_agent.sdk.state import State
from worker_agent.tasks.executor.owners.user_state import Reads, add_logs, read_keys, read_log
from worker_agent.testing import AppTester

KEYS = st.sampled_from(["a", "ab"])
NUMBERS = st.integers(0, 12)
VALUES = st.lists(st.text("xy", max_size=40), max_size=9)
CALLS = st.one_of(
    st.tuples(st.just("append"), KEYS, VALUES),
    st.tuples(st.sampled_from(["tail", "keep", "pages", "page", "before"]), KEYS, NUMBERS),
    st.tuples(st.sampled_from(["length", "delete", "keys", "get"]), KEYS, st.none()),
    st.tuples(st.just("put"), KEYS, VALUES | st.just(7)),
)
Call = tuple[str, str, Any]
Turn = Callable[[State], Awaitable[Any]]


class Log(list[Any]):
    """The model of a log. `first` is the position of its oldest entry."""

    def __init__(self, entries: Iterable[Any] = (), first: int = 0) -> None:
        super().__init__(entries)
        self.first = first


class Shard:
    """One user in a real store, with the executor's translation of requests."""

    def __init__(self, store: ShardStore) -> None:
        self.buffer = WriteBuffer(store)

    def write(self, request: WriteRequest) -> None:
        writes.check_write(request)
        verdict = writes.evaluate(request, self.buffer.reader(), writes.Overlay(), StateSettings())
        if isinstance(verdict, writes.Refuse):
            raise verdict.error
        assert isinstance(verdict, writes.Accept)
        self.buffer.append([LogRecord(sequence := self.buffer.position.last + 1, 1, WallMs(0), verdict.payload)])
        assert self.buffer.apply(sequence)
        if sequence % 3 == 0:
            self.buffer.flush()
            self.buffer.clear()

    async def send(self, request: Any) -> Any:
        request.user = "ann"
        query: Any = writes.read if isinstance(request, ReadRequest) else writes.scan
        return query(request, self.buffer.reader())

    async def run(self, turn: Turn) -> Any:
        reads = Reads()

        async def call(request: Any) -> str | None:
            if isinstance(request, ReadLog):
                return await read_log(self.send, request, reads)
            if isinstance(request, ReadKeys):
                return await read_keys(self.send, request.prefix, reads)
            items = (await self.send(ReadRequest(user="ann", keys=[request.key]))).items
            return items[0].value.decode() if items else None

        runtime = cast(Any, SimpleNamespace(call=call))
        invocation = Invocation("t", 1, "turn", "ann", "{}", "t", {})
        replay = Replay(runtime, invocation, bool)
        result = await turn(State(invocation, runtime, replay))
        plain = [
            Mutation(key=key, delete=True) if text is None else Mutation(key=key, put=text.encode())
            for key, text in replay.changes.writes.items()
        ]
        if mutations := add_logs(plain, replay.changes):
            self.write(WriteRequest(user="ann", mutations=mutations))
        return result


async def check_call(state: State, model: dict[str, Any], committed: dict[str, Any], call: Call) -> None:
    """Make a call, and compare it with the same call on plain lists. Calls that must be refused are left out."""
    name, key, argument = call
    found = model.get(key, [])
    if name == "keys":
        assert await state.keys(key) == sorted(each for each in model if each.startswith(key))
    elif name == "delete":
        await state.delete(key)
        model.pop(key, None)
        committed.pop(key, None)
    elif name == "put":
        if not isinstance(found, Log):
            await state.put(key, argument)
            model[key] = argument
    elif name == "get":
        if isinstance(found, Log):
            with pytest.raises(InvalidRequest, match="holds a log"):
                await state.get(key)
        else:
            assert await state.get(key) == model.get(key)
    elif not isinstance(found, list):
        with pytest.raises(InvalidRequest, match="holds a value"):
            await (state.append(key, 1) if name == "append" else state.length(key))
    else:
        await check_log_call(state, model, committed, call)


async def check_log_call(state: State, model: dict[str, Any], committed: dict[str, Any], call: Call) -> None:
    name, key, argument = call
    found = model.get(key, [])
    log = found if isinstance(found, Log) else Log(found)
    if name == "append":
        await state.append(key, *argument)
        if argument:
            model[key] = Log([*log, *argument], log.first)
    elif name == "length":
        assert await state.length(key) == len(log)
    elif name == "tail":
        assert await state.tail(key, argument) == log[max(0, len(log) - argument) :]
    elif name == "page":
        skipped = min(len(log), max(0, argument - log.first))
        assert await state.page(key, argument, 5) == LogPage(log[skipped : skipped + 5], log.first + skipped)
    elif name == "pages":
        assert [each async for page in state.pages(key, limit=argument + 1) for each in page.values] == log
    elif log:
        old = committed.get(key)
        if name == "keep":
            await state.trim(key, keep=argument)
            dropped = max(0, len(log) - argument)
        else:
            before = min(argument, old.first + len(old)) if isinstance(old, Log) else 0
            await state.trim(key, before=before)
            dropped = max(0, before - log.first)
        model[key] = Log(log[dropped:], log.first + dropped)


@given(st.lists(st.lists(CALLS, max_size=8) | st.none(), max_size=12))
def test_logs_match_lists_and_leave_no_rows_behind(turns: list[list[Call] | None]) -> None:
    """A cluster's code and AppTester agree with the model. None deletes the user. Rows, pages and sweeps are tiny."""

    async def main(shard: Shard) -> None:
        app, model, current = App(), dict[str, Any](), list[Turn]()

        @app.task(name="turn")
        async def handler(ctx: Context) -> None:
            await current.pop()(ctx.state)

        tester = AppTester(app)
        for calls in turns:

            async def turn(state: State, calls: list[Call] = calls or [], before: dict[str, Any] = model) -> Any:
                after, committed = deepcopy(before), deepcopy(before)
                for call in [*calls, *((name, key, 99) for key in ("a", "ab") for name in ("tail", "get", "keys"))]:
                    await check_call(state, after, committed, call)
                return after

            if calls is None:
                shard.write(
                    WriteRequest(user="ann", mutations=[Mutation(key=key, delete=True) for key in model or "a"])
                )
                model, tester.state["ann"] = {}, {}
            else:
                model = await shard.run(turn)
                current.append(turn)
                await tester.run("turn", user="ann")
            assert tester.state["ann"] == model
            entries = [each for log in model.values() if isinstance(log, Log) for each in log]
            totals = logs.read_totals(shard.buffer.reader(), "ann")
            assert (totals.live_bytes if totals else 0) == sum(len(json.dumps(each)) + 32 for each in entries)
            assert limits.state_size(shard.buffer.reader(), "ann").keys == len(model)
            assert limits.journal_bytes(shard.buffer.reader(), "ann") == 0
        shard.write(WriteRequest(user="ann", mutations=[Mutation(key=key, delete=True) for key in ("a", "ab")]))
        for _ in range(500):
            if logs.read_totals(shard.buffer.reader(), "ann"):
                shard.write(WriteRequest(user="ann", sweeps_logs=True, include_hidden=True))
        assert shard.buffer.reader().size("ann") == UserSize()

    with (
        pytest.MonkeyPatch.context() as patch,
        tempfile.TemporaryDirectory() as directory,
        closing(create_store(Path(directory, "shard"), 1, 0, HASH_SPACE)) as store,
    ):
        for name, value in (("ROW_BYTES", 100), ("SWEEP_ROWS", 2), ("SWEEP_BYTES", 1)):
            patch.setattr(logs, name, value)
        patch.setattr("coordinator.common.model.log_rows.PAGE_BYTES", 30)
        asyncio.run(main(Shard(store)))
