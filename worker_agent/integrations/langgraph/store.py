"""LangGraph's store interface, on the state of the running task's user."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from datetime import UTC, datetime
from functools import partial
from typing import Any
from urllib.parse import quote, unquote

from langgraph.store.base import BaseStore, GetOp, IndexConfig, Item, Op, PutOp, Result, SearchOp
from langgraph.store.memory import InMemoryStore

from coordinator.common.model.keys import check_key
from worker_agent.integrations.langgraph.storage import current_adapter
from worker_agent.sdk.adapter import Adapter, block_on

ITEMS = "langgraph/store/"
READS_MAX = 32
"""How many items a search fetches at once."""


class Store(BaseStore):
    """Keeps items in the state of the running task's user, one key each. `durable` installs it, as `graph.store`.

    A namespace has a meaning only within one user. Changes are stored at once.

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
        adapter = current_adapter()

        async def apply(op: Op) -> Result:
            if isinstance(op, PutOp) and not adapter.step_name:
                await adapter.step("langgraph store", [op.namespace, op.key], partial(apply, op), role="bookkeeping")
                return None
            return await self._apply(adapter, op)

        return [await apply(op) for op in ops]

    async def _apply(self, adapter: Adapter, op: Op) -> Result:
        name = _state_name(op)
        fetch = partial(_fetch, adapter, name)
        # A replay repeats no finished node, so the journal does not need the reads of nodes.
        stored = await (fetch() if adapter.step_name else adapter.read(name, fetch))
        memory = self._in_memory(stored, keeps_vectors=not isinstance(op, PutOp))
        [result] = await memory.abatch([op])
        if isinstance(op, PutOp):
            now = datetime.now(UTC).isoformat()
            fields = {
                "value": op.value,
                "created_at": (stored[name] or {}).get("created_at", now),
                "updated_at": now,
                "vectors": dict(memory._vectors[op.namespace].get(op.key, {})),
            }
            await adapter.live.put(name, None if op.value is None else fields)
        return result

    def _in_memory(self, stored: dict[str, Any], *, keeps_vectors: bool) -> InMemoryStore:
        """Return LangGraph's own store, with the items that were read from these state keys."""
        memory = InMemoryStore(index=self._index)
        for state_key, fields in stored.items():
            if not fields:
                continue
            *labels, last_label = map(unquote, state_key.removeprefix(ITEMS).split("/"))
            namespace = tuple(labels)
            key = last_label.removeprefix("=")
            memory._vectors[namespace][key] = fields["vectors"] if keeps_vectors else {}
            memory._data[namespace][key] = Item(
                value=fields["value"],
                key=key,
                namespace=namespace,
                created_at=fields["created_at"],
                updated_at=fields["updated_at"],
            )
        return memory


def _state_name(op: Op) -> str:
    """Return the state key of an operation's item, or the prefix of its items, which ends with a slash."""
    if isinstance(op, GetOp | PutOp):
        name = f"{_prefix(op.namespace)}={quote(op.key, safe='')}"
        check_key(name, "store namespace and key")
        return name
    return _prefix(op.namespace_prefix if isinstance(op, SearchOp) else ())


async def _fetch(adapter: Adapter, name: str) -> dict[str, Any]:
    keys = await adapter.live.keys(name) if name.endswith("/") else [name]
    values: list[Any] = []
    for start in range(0, len(keys), READS_MAX):
        values += await asyncio.gather(*map(adapter.live.get, keys[start : start + READS_MAX]))
    return dict(zip(keys, values, strict=True))


def _prefix(namespace: tuple[str, ...]) -> str:
    return ITEMS + "".join(f"{quote(label, safe='')}/" for label in namespace)
