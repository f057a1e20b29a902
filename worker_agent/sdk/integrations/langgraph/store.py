"""LangGraph's store interface, on the state of the running task's user."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterable
from datetime import UTC, datetime
from typing import Any
from urllib.parse import quote, unquote

from langgraph.store.base import BaseStore, GetOp, IndexConfig, Item, Op, PutOp, Result, SearchOp
from langgraph.store.memory import InMemoryStore

from coordinator.common.model.keys import check_key
from coordinator.features.blobs.transfer import load_value
from worker_agent.sdk.context import Context
from worker_agent.sdk.integrations.langgraph.run import current_run
from worker_agent.sdk.integrations.langgraph.storage import Threads, block_on
from worker_agent.sdk.integrations.langgraph.thread import VALUE, Row
from worker_agent.sdk.payloads import encode
from worker_agent.sdk.runtime import ReadKeys, ReadState
from worker_agent.sdk.values import TaskBlobs

ITEMS = "langgraph/store/"
READS_MAX = 32
"""How many items a search fetches at once."""


class Store(BaseStore):
    """Keeps items in the state of the running task's user, one key each. `durable` installs it, as `graph.store`.

    A namespace has a meaning only within one user. Changes commit with the task's other changes.

    Args:
        index: Enables semantic search, as in `InMemoryStore`. The vectors are stored with the items.
    """

    def __init__(self, *, index: IndexConfig | None = None) -> None:
        self._index = index

    def batch(self, ops: Iterable[Op]) -> list[Result]:
        """See `abatch`."""
        return block_on(self.abatch(ops))

    async def abatch(self, ops: Iterable[Op]) -> list[Result]:
        """Run operations in order. LangGraph's own store evaluates each one, on the items that it concerns."""
        ctx = Threads().ctx
        return [await self._apply(ctx, op) for op in ops]

    async def _apply(self, ctx: Context, op: Op) -> Result:
        if isinstance(op, GetOp | PutOp):
            keys = [f"{_prefix(op.namespace)}={quote(op.key, safe='')}"]
            check_key(keys[0], "store namespace and key")
        else:
            keys = await _keys(ctx, _prefix(op.namespace_prefix if isinstance(op, SearchOp) else ()))
        memory, stored = InMemoryStore(index=self._index), []
        for start in range(0, len(keys), READS_MAX):
            stored += await asyncio.gather(*(_get(ctx, key) for key in keys[start : start + READS_MAX]))
        for key, fields in zip(keys, stored, strict=True):
            if fields:
                *labels, name = map(unquote, key.removeprefix(ITEMS).split("/"))
                namespace, name = tuple(labels), name.removeprefix("=")
                memory._vectors[namespace][name] = {} if isinstance(op, PutOp) else fields["vectors"]
                times = {each: fields[each] for each in ("created_at", "updated_at")}
                memory._data[namespace][name] = Item(value=fields["value"], key=name, namespace=namespace, **times)
        [result] = await memory.abatch([op])
        if isinstance(op, PutOp):
            now = datetime.now(UTC).isoformat()
            fields = {"value": op.value, "created_at": stored[0]["created_at"] if stored[0] else now, "updated_at": now}
            fields["vectors"] = dict(memory._vectors[op.namespace].get(op.key, {}))
            await _put(ctx, keys[0], None if op.value is None else fields)
        return result


def _prefix(namespace: tuple[str, ...]) -> str:
    return ITEMS + "".join(f"{quote(label, safe='')}/" for label in namespace)


# A replay never repeats a node that ran before a commit point, so the journal does not need the reads of nodes.


async def _keys(ctx: Context, prefix: str) -> list[str]:
    if not (run := current_run.get()):
        return await ctx.state.keys(prefix)
    text = await ctx._replay.request(ReadKeys(prefix))
    committed = json.loads(text or "[]")
    return sorted(key for key in {*committed, *ctx._replay.changes.writes, *run.items} if key.startswith(prefix))


async def _get(ctx: Context, key: str) -> Any:
    run = current_run.get()
    if run and (row := run.items.get(key)):
        return run.load(row.refs[VALUE]) if row.refs else None
    if not run or key in ctx._replay.changes.writes:
        return await ctx.state.get(key)
    text = await ctx._replay.request(ReadState(key))
    return text and json.loads(await load_value(TaskBlobs(ctx._runtime), text))


async def _put(ctx: Context, key: str, fields: dict[str, Any] | None) -> None:
    if not (run := current_run.get()):
        await (ctx.state.put(key, fields) if fields else ctx.state.delete(key))
        return
    text = encode(fields, f"the store item {key!r}", ctx._resources.settings.value_bytes_max)
    await run.record([Row("item", "", key, [], {VALUE: run.dump(json.loads(text))} if fields else {})])
