"""Record one run of a graph, from its input to its end or an interrupt, so that another attempt can continue it.

The graph runs as a step, in an asyncio task of its own. The handler *follows* it through a queue.

1. Rows go into the journal at once, as notes. The follower publishes them to the user's state, which commits later.
2. A stream chunk goes to the follower at once, but into a note only when the node or tool call that made it has
   finished. A replay yields the noted chunks again, so the handler computes and emits the same, and the runtime
   retracts what it had emitted for the others.
3. Chunks and rows are numbered in the order of the queue. A replay therefore publishes at the same points.
4. Interrupts are noted only with the end of the run. Otherwise a retry could give an answer to the next question.
"""

from __future__ import annotations

import asyncio
import json
from collections import deque
from collections.abc import AsyncGenerator, Callable, Mapping
from contextlib import aclosing, suppress
from contextvars import ContextVar
from typing import Any, NamedTuple

from langchain_core.runnables.config import var_child_runnable_config
from langgraph.checkpoint.serde.base import SerializerProtocol

from coordinator.common.model.errors import InvalidRequest
from worker_agent.sdk.errors import Suspended, Throttled
from worker_agent.sdk.integrations.langgraph.pieces import Ref
from worker_agent.sdk.integrations.langgraph.storage import Stored, Threads
from worker_agent.sdk.integrations.langgraph.thread import VALUE, Row, Thread, pack, unpack
from worker_agent.sdk.replay.failures import restore_failure, store_failure
from worker_agent.sdk.replay.files import FileChanges
from worker_agent.sdk.replay.inbox import GRAPH_RUN_PREFIX

current_run: ContextVar[Run | None] = ContextVar("graph run", default=None)

DRAIN_TURNS = 24
"""Turns of the event loop within which a chunk passes through the queues of LangGraph and LangChain."""
_TUPLE, _EXCEPTION = "__tuple__", "__exception__"
_MARK_DEPTH_MAX = 4


class _Chunk(NamedTuple):
    number: int
    ref: Ref
    owners: frozenset[str]
    """The end of any of these makes it final."""


class Run:
    """One run of a graph in one attempt."""

    def __init__(self, threads: Threads, stored: Stored, run_id: str, serde: SerializerProtocol) -> None:
        self.id = run_id
        self.stored = stored
        self.serde = serde
        self.thread = Thread(stored.thread.pieces, stored.thread.rows)
        """With the rows that are not published yet."""
        self.resumed_rows: list[Row] = []
        """What earlier attempts have noted."""
        self.has_replayed_chunks = False
        self.items: dict[str, Row] = {}
        """The changes to the store, by state key."""
        self.interrupts: list[tuple[str, Any]] = []
        """The ids and values of the interrupts at which the run has ended."""
        self.is_atomic = False
        """Whether the run cannot be continued half-way, so that all its rows are noted with its end."""
        self.tool_calls: set[asyncio.Future[None]] = set()
        self._threads = threads
        self._replay = threads.ctx._replay
        self._queue: asyncio.Queue[tuple[int, list[Row] | None, Any] | None] = asyncio.Queue()
        self._count = 0
        self._notes = 0
        self._published = 0
        self._writing: asyncio.Future[None] | None = None
        self._chunks: list[_Chunk] = []
        """Those that are not noted yet."""
        self._custom: deque[tuple[Any, frozenset[str]]] = deque()
        self._held: list[Row] = []
        self._unpublished: list[Row] = []
        self._kept_output: list[int] = []
        self._kept_files: list[Any] = []
        """What the finished nodes of earlier attempts have changed in an open workspace."""
        self._take_output: Callable[[str], list[int]] = lambda _: []
        self._is_streaming = False
        self._is_between_steps = False
        self._is_pulling = asyncio.Event()
        self._has_ended = False

    def dump(self, value: Any) -> Ref:
        """Store a value in the thread's pieces."""
        return self.thread.pieces.add(self.serde.dumps_typed(value))

    def load(self, ref: Ref) -> Any:
        """Reverse `dump`."""
        try:
            return self.serde.loads_typed(self.thread.pieces.get(ref))
        except KeyError:
            raise self.stored.changed("by a prune or a deletion while this task was waiting") from None

    # The handler's side

    async def follow(self, source: Callable[[], AsyncGenerator[Any]], is_streaming: bool) -> AsyncGenerator[Any]:
        """Yield the noted chunks, and then those of `source`, which is called only if the run is unfinished."""
        self._is_streaming = is_streaming
        for _, rows, ref in await self._read_notes():
            if rows is None:
                self.has_replayed_chunks = True
                yield _restore_types(self.load(ref))
            else:
                await self._publish(rows)

        async def graph() -> None:
            await self._produce(source)

        producer = asyncio.create_task(self._threads.ctx.step(GRAPH_RUN_PREFIX + self.id[:8], graph))
        producer.add_done_callback(lambda _: self._queue.put_nowait(None))
        try:
            while event := await self._queue.get():
                _, rows, chunk = event
                if rows is None:
                    yield chunk
                else:
                    await self._publish(rows)
                self._queue.task_done()
            if not producer.cancelled() and isinstance(producer.exception(), Exception) and self._writing:
                await self._note_rest()
            if producer.cancelled() or not isinstance(producer.exception(), Suspended | Throttled):
                await self._publish([], is_last=True)  # The handler may survive the graph's failure.
            producer.result()
        except GeneratorExit:
            if not self._replay.is_closed:
                await self._note_rest()
            raise
        finally:
            self._has_ended = True
            producer.cancel()
            await asyncio.gather(producer, *filter(None, [self._writing]), return_exceptions=True)

    async def _read_notes(self) -> list[tuple[int, list[Row] | None, Any]]:
        events: list[tuple[int, list[Row] | None, Any]] = []
        texts = await self._replay.notes(self.id)
        for text in texts:
            rows, pieces, note = unpack(json.loads(text))
            self.thread.pieces.known |= pieces
            self._add(rows)
            self.resumed_rows += rows
            self._count, self._notes = note["number"], self._notes + 1
            self._kept_output += note["output"]
            self._kept_files += note.get("files", ())
            events.append((self._count, rows, None))
            # Unfinished chunks stand only if the handler has gone on to commit what it made of them.
            if not note.get("is_rest") or (text is texts[-1] and self._replay.is_behind):
                events += [(number, None, Ref(*ref)) for number, ref in note["chunks"]]
            if "interrupts" in note:
                self.interrupts, self._has_ended = self.load(Ref(*note["interrupts"])), True
        return sorted(events, key=lambda event: event[0])

    async def _publish(self, rows: list[Row], is_last: bool = False) -> None:
        """Publish at the end, and at each checkpoint of a stream, which the handler may leave at any chunk."""
        self._unpublished += rows
        if not is_last and not (self._is_streaming and any(_is_root_checkpoint(row) for row in rows)):
            return
        rows, self._unpublished, state = self._unpublished, [], self._threads.ctx.state
        for row in rows:
            if row.kind == "item":
                await (state.put(row.id, self.load(row.refs[VALUE])) if row.refs else state.delete(row.id))
        if rows := [row for row in rows if row.kind != "item"]:
            self._published += len(rows)
            await self._threads.append(self.stored, rows, f"{self.id}.{self._published}")

    # The graph's side

    async def _produce(self, source: Callable[[], AsyncGenerator[Any]]) -> None:
        self._take_output = self._replay.divide(_name_part, self._kept_output)
        for changes in self._kept_files:
            await self._replay.files.replay("langgraph node", [changes])
        if self._has_ended:
            return
        if self.stored.is_lost:
            raise self.stored.changed("by a prune or a deletion while this task was waiting")
        current_run.set(self)
        self._is_pulling.set()
        try:
            async with aclosing(source()) as chunks:
                async for chunk in chunks:
                    await self._pass_on(chunk)
        except Exception:
            await self.join_tool_calls()
            raise
        finally:
            self._is_pulling.set()
        chunks_left, self._chunks = self._chunks, []
        interrupts = list(self.dump(self.interrupts))
        await self._note("end", self._held, chunks_left, self._take_output(""), interrupts=interrupts)

    async def join_tool_calls(self) -> None:
        """Wait for the tool calls that a ToolNode has left running, because another one has raised."""
        if self.tool_calls:
            await asyncio.wait(self.tool_calls)

    async def _pass_on(self, chunk: Any) -> None:
        try:
            ref = self.dump(_mark_types(chunk))
        except TypeError as error:
            raise InvalidRequest(
                f"the graph's output cannot be stored for a replay ({error}); use values that a checkpoint can hold"
            ) from None
        self._count += 1
        self._chunks.append(_Chunk(self._count, ref, self._owners(chunk)))
        self._queue.put_nowait((self._count, None, chunk))
        if self._is_between_steps:  # As in LangGraph, a handler that leaves the stream here starts no further node.
            self._is_between_steps = False
            self._is_pulling.clear()
            await self._queue.join()
            self._is_pulling.set()

    def _owners(self, chunk: Any) -> frozenset[str]:
        match chunk:
            case {"event": _, "metadata": Mapping() as metadata}:
                return owners_of(metadata)
            case {"type": _, "ns": tuple() as namespace, "data": payload} | (tuple() as namespace, *_, payload):
                pass
            case (str(), payload):
                namespace = ()
            case payload:
                namespace = ()
        if self._custom and any(self._custom[0][0] is each for each in (payload, chunk)):
            return self._custom.popleft()[1]
        for each in (payload, chunk):
            match each:
                case (_, {"langgraph_checkpoint_ns": _} as metadata):
                    return owners_of(metadata)
        return owners_of({"langgraph_checkpoint_ns": "|".join(map(str, namespace))}, is_graph=True)

    def note_custom(self, payload: Any) -> None:
        """Remember who is writing a custom chunk, because LangGraph does not pass that on."""
        self._custom.append((payload, owners_of((var_child_runnable_config.get() or {}).get("metadata", {}))))

    def hold(self, rows: list[Row]) -> None:
        """Add rows that are noted with the end of the run."""
        self._add(rows)
        self._held += rows

    async def record(self, rows: list[Row], finished: str = "") -> None:
        """Add rows, and wait until they are in the journal.

        Args:
            finished: The owner, if any, whose chunks and output they make final. See `owners_of`.
        """
        if self.is_atomic:
            self.hold(rows)
            return
        self._add(rows)
        files: list[FileChanges] = []
        if finished:  # A checkpoint too, or it could overtake the note that holds its files.
            async with self._replay.files.step(files):  # It takes all changes since the last one ended.
                pass
        if self._is_streaming and finished:
            turns = 0
            while turns < DRAIN_TURNS:
                turns = turns + 1 if self._is_pulling.is_set() else 0
                await self._is_pulling.wait()
                await asyncio.sleep(0)
        if self._has_ended:  # The handler has left, and LangGraph reports the nodes that it cancels.
            return
        final = [chunk for chunk in self._chunks if finished in chunk.owners]
        self._chunks = [chunk for chunk in self._chunks if finished not in chunk.owners]
        output = self._take_output(finished) if finished else []
        await self._note(rows[0].kind, rows, final, output, files=[list(each) for each in files])
        if self._is_streaming and _is_root_checkpoint(rows[0]):
            await self._queue.join()
            self._is_between_steps = True

    def _add(self, rows: list[Row]) -> None:
        self.thread.add(row for row in rows if row.kind != "item")
        self.items |= {row.id: row for row in rows if row.kind == "item"}

    async def _note_rest(self) -> None:
        if self._chunks:
            self._has_ended = True
            with suppress(Exception):  # Then the attempt fails anyway.
                await self._note("end", [], self._chunks, [], is_rest=True)

    async def _note(self, name: str, rows: list[Row], chunks: list[_Chunk], output: list[int], **more: Any) -> None:
        self._count += 1
        note = {"number": self._count, "chunks": [[each.number, list(each.ref)] for each in chunks], "output": output}
        text = json.dumps(pack(rows, self.thread.pieces.take_new(), note | more))
        previous, number, self._notes = self._writing, self._notes, self._notes + 1

        async def write() -> None:
            if previous:  # A note may use the pieces of earlier ones.
                await previous
            await self._replay.note(self.id, number, f"langgraph {name}", text)

        self._queue.put_nowait((self._count, rows, None))
        self._writing = asyncio.create_task(write())
        await asyncio.shield(self._writing)


def graph_owner(namespace: str) -> str:
    """Return the owner that finishes with each checkpoint of a graph."""
    return f"graph {namespace}"


def owners_of(metadata: Mapping[str, Any], is_graph: bool = False) -> frozenset[str]:
    """Return the graphs, LangGraph tasks and tool call in which the code with this metadata runs."""
    parts = [part for part in metadata.get("langgraph_checkpoint_ns", "").split("|") if part]
    task_ids = [part.rpartition(":")[2] for part in parts if ":" in part]
    graphs = [graph_owner("|".join(parts[:depth])) for depth in range(max(1, len(parts) + is_graph))]
    return frozenset([*graphs, *task_ids, *(f"{each}/{metadata.get('lc_tool_call_id')}/" for each in task_ids)])


def _name_part() -> str:
    """Name the LangGraph task and the tool call that the current code belongs to, like its owner."""
    config = var_child_runnable_config.get() or {}
    task_id = config.get("configurable", {}).get("__pregel_task_id")
    return f"{task_id}/{config.get('metadata', {}).get('lc_tool_call_id')}/" if task_id else ""


def _is_root_checkpoint(row: Row) -> bool:
    return row.kind == "checkpoint" and not row.namespace


def _mark_types(value: Any, depth: int = 0) -> Any:
    """Keep the tuples and exceptions in a chunk's outer layers. LangGraph would store them as lists and strings."""
    if isinstance(value, Exception):
        return {_EXCEPTION: store_failure(value)}
    if depth < _MARK_DEPTH_MAX and type(value) in (tuple, list):
        members = [_mark_types(each, depth + 1) for each in value]
        return {_TUPLE: members} if type(value) is tuple else members
    if depth < _MARK_DEPTH_MAX and type(value) is dict:
        return {key: _mark_types(each, depth + 1) for key, each in value.items()}
    return value


def _restore_types(value: Any) -> Any:
    if type(value) is list:
        return [_restore_types(each) for each in value]
    if type(value) is dict:
        if _EXCEPTION in value:
            return restore_failure(value[_EXCEPTION])
        members = {key: _restore_types(each) for key, each in value.items()}
        return tuple(members[_TUPLE]) if _TUPLE in members else members
    return value
