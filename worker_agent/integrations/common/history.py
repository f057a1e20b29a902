"""A conversation of any size in one log of the user's state.

Steps write every entry, so an entry outlasts a cancellation or a failure, and no replay writes it twice. Entries name
their turn, and the conversation is ordered by the start of its turns. An entry is one of:

    {"turn": id, "at": n, "add": [messages], "is_end": bool}    replaces the turn's messages from position n on
    {"turn": id, "results": {call id: content}}                 the results of the tool calls in its last messages
    {"turn": id, "files": {path: [digests]}}                    replaces its unsaved files (discarded_files.py)
    {"turn": id, "discarded": [paths]}                          a later turn has found those discarded
    {"pop": 1}, {"clear": 1}
    {"piece": text, "of": name}, then {"large": name, "pieces": n}    the JSON of a large entry

A turn's first entry also has "run": its task, and its number among the task's turns. A task that starts again before
the model has answered, perhaps with another prompt, replaces that turn.

A tool's result is stored once: the message that later holds it leaves its content out. An entry of a turn may also
have "state", a dictionary of values that later turns start from, and "files".

In a thread, the first entry also has the turn's "position", and as "base" the whole state at its start. So a turn reads
only the end of the log, back to the oldest turn that the thread's history has (window.py).
The turns that the log lacks come from the transcript. That stops at a "clear".
"""

from __future__ import annotations

import json
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NamedTuple
from uuid import uuid4
from weakref import WeakKeyDictionary

from coordinator.common.model.logs import POSITION_MAX
from worker_agent.common.conversation.tool_results import OUTCOME_UNKNOWN as OUTCOME_UNKNOWN
from worker_agent.errors import PermanentError
from worker_agent.integrations.common.clearing import forget_earlier_turns
from worker_agent.integrations.common.discarded_files import describe_discarded, find_discarded, unsaved_files
from worker_agent.integrations.common.window import ThreadWindow
from worker_agent.runtime.llm.dialect import Dialect
from worker_agent.runtime.llm.fitting import ConversationSource
from worker_agent.runtime.replay.entries.files import UnsavedFiles
from worker_agent.runtime.replay.scopes import step_hint
from worker_agent.sdk.adapter import Adapter, Appends, Events
from worker_agent.sdk.context import Context

MAIN_KEY = "history"
"""The default key. In a thread, its conversation is the thread's own."""
PIECE_CHARS_MAX = 256 << 10
"""The most characters of JSON in one log entry. A larger entry is split into pieces of this size.

Escaping can double a piece, and an entry holds 1 MiB.
"""
PAGE_ENTRIES = 100
"""The number of entries per page when a turn reads the log backwards. A turn without tools has two entries."""

Json = dict[str, Any]

_turn_counts = WeakKeyDictionary[Context, Counter[str]]()
"""How many turns each attempt has begun, by state key."""


class Format(NamedTuple):
    """Where a framework's messages, or their "parts", hold the results of tools."""

    id_field: str
    content_field: str
    answer: Callable[[list[Json], Json], list[Json]]
    """Returns the messages that answer the open calls of a conversation, given the known results by call id."""
    dialect: Dialect[Json]

    def edit_results(self, message: Json, edit: Callable[[Json, str], Json]) -> Json:
        """Return a message in which `edit` has replaced each part that has a call id."""
        if "parts" in message:
            return message | {"parts": [self.edit_results(each, edit) for each in message["parts"]]}
        return edit(message, message[self.id_field]) if self.id_field in message else message


class Conversation(NamedTuple):
    """The messages and the state that were read from a `MessageLog`."""

    messages: list[Any]
    """The framework's messages, oldest first. The open tool calls of unfinished turns are given results."""
    state: Json
    source: ConversationSource | None
    """Marks the messages as a conversation that `Fitting` may shorten. Set for the task's thread or a chat client."""


def _whole_entries(stored: list[Any], key: str) -> list[Json]:
    """Return some consecutive entries of a log, with the large ones put together."""
    entries: list[Json] = []
    pieces = defaultdict[str, list[str]](list)
    for entry in stored:
        match entry:
            case {"turn": str()} | {"pop": 1} | {"clear": 1}:
                entries.append(entry)
            case {"piece": str(text), "of": str(name)}:
                pieces[name].append(text)
            case {"large": str(name), "pieces": int(count)}:
                texts = pieces.pop(name, [])
                if len(texts) == count:  # Otherwise it begins before these entries.
                    entries.append(json.loads("".join(texts)))
            case _:
                raise PermanentError(f"state key {key!r} holds other data than messages; use another key")
    return entries


class _LogReader:
    """Rebuilds the turns of a log from its entries."""

    def __init__(self, log: MessageLog) -> None:
        self._log = log
        self.turns: dict[object, TurnLog | None] = {}
        """The turns by id, in the order of their starts. A None value is a "pop" of the message before it."""
        self.state: Json = {}
        self._turn_ids_by_run: dict[str, str] = {}
        self.since = 0
        """The thread position from which turns that the log lacks come from the transcript (`ThreadWindow.load`)."""
        self._position = 0
        """The thread position of the latest turn. A task outside the thread adds its messages to that turn."""

    def take(self, entry: Json) -> None:
        """Apply the next entry."""
        if "turn" in entry:
            self._take_for_turn(entry["turn"], entry)
        elif "pop" in entry:
            self.turns[object()] = None
        else:
            self.turns = {}
            self.state = {}
            self.since = entry.get("since", self._position + 1)

    def _take_for_turn(self, turn_id: str, entry: Json) -> None:
        run = entry.get("run")
        if run:
            self.drop_unanswered(run)
            self._position = entry.get("position", self._position)
            self.turns[turn_id] = TurnLog(self._log, position=self._position)
            self._turn_ids_by_run[run] = turn_id
            self.state = dict(entry.get("base", self.state))
        turn = self.turns.get(turn_id)
        if not turn:  # It began before the entries that are read, or before the conversation was cleared.
            return
        turn.load(entry)
        for key, value in entry.get("state", {}).items():
            self.state.pop(key, None)  # Changes overlap, so keep them in the order in which they were made.
            self.state[key] = value

    def drop_unanswered(self, run: str) -> None:
        """Forget a run's earlier turn if the model has not answered it, because the run is starting again."""
        turn_id = self._turn_ids_by_run.get(run)
        turn = self.turns.get(turn_id)
        if turn and turn.is_unanswered:
            del self.turns[turn_id]


class MessageLog:
    """An agent's conversation, stored as JSON entries in one log of the user's state."""

    def __init__(self, ctx: Context, key: str, form: Format) -> None:
        self.adapter = Adapter(ctx)
        own_key = self.adapter.history_key(key)
        self.key = own_key or key
        self._is_kept = own_key is not None
        """Whether messages are stored at all. It is false for a task that must leave no history."""
        self.form = form
        self._counts = _turn_counts.setdefault(ctx, Counter())
        self.is_in_thread = bool(ctx.thread and self.key.startswith(ctx.thread.key("")))
        """Whether the task is a turn of a thread, and the log's key belongs to that thread."""

    async def read(self) -> Conversation:
        """Return the conversation. In a thread, that is what its history keeps of it."""
        dialect = self.form.dialect
        sent = None if self._is_kept else self.adapter.client_history()
        if sent is not None:
            return Conversation(dialect.from_chat([each.as_chat() for each in sent]), {}, ConversationSource())

        window = await ThreadWindow.read(self.adapter, dialect) if self.is_in_thread else None
        if window:
            entries = await self._recent_entries(window)
        else:
            stored = await self.adapter.ctx.state.entries(self.key) if self._is_kept else []
            entries = _whole_entries(stored, self.key)
        reader = _LogReader(self)
        for entry in entries:
            reader.take(entry)
        reader.drop_unanswered(self.next_run())

        await self._check_files(reader)
        blocks = self._blocks(reader)
        notes = {}
        for block in blocks:
            if block.discarded and window:
                notes[block.position] = describe_discarded(block.discarded)
            elif block.discarded and block.messages and not dialect.has_calls(block.messages[-1]):
                block.messages.append(dialect.message("user", describe_discarded(block.discarded)))
        if not window:
            return Conversation([each for block in blocks for each in block.messages], reader.state, None)
        by_position = defaultdict[int, list[Json]](list)
        for block in blocks:
            by_position[block.position or window.first_position] += block.messages
        await window.load(by_position, since=reader.since)
        return Conversation(window.arrange(by_position, notes=notes), reader.state, window.source)

    async def _check_files(self, reader: _LogReader) -> None:
        """Find out whether the last turn's files were discarded, and store that for later turns."""
        turns = [(turn_id, turn) for turn_id, turn in reader.turns.items() if turn]
        if not turns:
            return
        turn_id, turn = turns[-1]
        if not turn.unsaved or turn.discarded or self.adapter.step_name:
            return
        find = partial(find_discarded, self.adapter.ctx, turn.unsaved)
        turn.discarded = await self.adapter.read(f"discarded files of {turn_id}", find)
        if turn.discarded:
            await self.write("note discarded files", turn_id, lambda: {"turn": turn_id, "discarded": turn.discarded})

    async def _recent_entries(self, window: ThreadWindow[Json]) -> list[Json]:
        """Return the end of the log, with the history's turns and the latest state that is not superseded."""
        stored: list[Any] = []
        before = None
        while True:
            page = await self.adapter.log_page(self.key, before=before, limit=PAGE_ENTRIES)
            stored[:0] = page.values
            before = page.start
            entries = _whole_entries(stored, self.key)
            starts = [each for each in entries if "position" in each]
            is_whole = len(page.values) < PAGE_ENTRIES
            if not is_whole and not (starts and starts[0]["position"] < window.first_position):
                continue

            # An older superseded turn needs no check: the history lacks it, and a later base replaces its state.
            superseded = set()
            has_state = False
            for start in reversed(starts):
                if await window.is_superseded(start["position"]):
                    superseded.add(start["turn"])
                elif "base" in start:
                    has_state = True
                    break
            if is_whole or has_state or starts[0]["position"] < window.history.last_reset:
                return [each for each in entries if each.get("turn") not in superseded]

    def _blocks(self, reader: _LogReader) -> list[TurnLog]:
        """Return the messages of each turn, with a result for each tool call that an unfinished turn has left open."""
        blocks: list[TurnLog] = []
        for turn in reader.turns.values():
            if turn is None:
                last = next((block for block in reversed(blocks) if block.messages), None)
                if last:
                    last.messages.pop()
                continue
            blocks.append(turn)
            if not turn.has_ended:
                # It may have been about to answer the calls of the turn before it.
                messages = [each for recent in blocks[-2:] for each in recent.messages]
                turn.messages += self.form.answer(messages, turn.results)
        return blocks

    def next_run(self, *, begins: bool = False) -> str:
        """Return the "run" field for this task's next turn: the task's id and the turn's number."""
        run = f"{self.adapter.ctx.task_id}/{self._counts[self.key]}"
        if begins:
            self._counts[self.key] += 1
        return run

    async def pop(self) -> None:
        """Remove the last message."""
        await self.write("remove message", None, lambda: {"pop": 1})

    async def clear(self) -> None:
        """Delete all messages. Their space is freed when the task commits."""
        entry = {"clear": 1, "since": self.adapter.turn_position + 1} if self.is_in_thread else {"clear": 1}
        await self.write("clear conversation", None, lambda: entry)
        if self.key == self.adapter.history_key(MAIN_KEY):
            await forget_earlier_turns(self.adapter)
        if self._is_kept:
            state = self.adapter.ctx.state
            end = (await state.page(self.key, POSITION_MAX)).end
            # In a thread the entry stays, or the transcript would bring the messages back.
            await state.trim(self.key, before=max(0, end - 1) if self.is_in_thread else end)

    async def write(self, name: str, place: object, make_entry: Callable[[], Json], *, events: Events = ()) -> Any:
        """Append the entry from `make_entry` in a step of its own. Return the entry's turn id, if it has one."""
        step = self.adapter.step_name
        if step:
            raise PermanentError(
                f"step {step!r} changes the conversation {self.key!r}; do that outside the step{step_hint.get()}"
            )
        appends: Appends = {}

        async def body() -> Any:
            nonlocal appends
            entry = make_entry()
            appends = await self.prepare(entry)
            return entry.get("turn")

        return await self.adapter.step(
            name, [self.key, place], body, role="bookkeeping", appends=lambda _: appends, events=lambda _: events
        )

    async def prepare(self, entry: Json) -> Appends:
        """Return what the running step must append to store an entry. A large one is sent ahead in pieces."""
        if not self._is_kept:
            return {}
        text = json.dumps(entry)
        if len(text) > PIECE_CHARS_MAX:
            name = uuid4().hex
            starts = range(0, len(text), PIECE_CHARS_MAX)
            for number, start in enumerate(starts):
                piece = {"piece": text[start : start + PIECE_CHARS_MAX], "of": name}
                await self.adapter.note(name, number, "store large messages", "null", {self.key: [piece]})
            entry = {"large": name, "pieces": len(starts)}
        return {self.key: [entry]}


@dataclass
class TurnLog:
    """The part of a log that belongs to one run of an agent. A replay rebuilds it by repeating the same calls."""

    log: MessageLog
    prompt_digest: str = ""
    state: Callable[[], Json] = dict
    """Returns the state that the turn has changed so far."""
    base: Json | None = None
    """The conversation's whole state at the turn's start, or None if the turn has not read it."""
    position: int = 0
    """The turn's position in the thread. It is set only for a turn that was read from the log."""
    id: str = ""
    messages: list[Json] = field(default_factory=list)
    results: Json = field(default_factory=dict)
    has_ended: bool = False
    entries: int = 0
    saved_state: Json = field(default_factory=dict)
    unsaved: UnsavedFiles = field(default_factory=dict)
    """The uncommitted files of a workspace that is open around the run, as the log has them."""
    discarded: list[str] = field(default_factory=list)
    """The paths in `unsaved` whose changes a later turn did not find."""

    @property
    def is_unanswered(self) -> bool:
        """Whether the log has only the turn's input."""
        return self.entries == 1 and not self.has_ended

    async def save(self, messages: list[Json], *, is_end: bool = False) -> None:
        """Store all messages of the turn so far, unless they are stored already."""
        at = _common_length(self.messages, messages)
        if self.id and not is_end and at == len(self.messages) == len(messages):
            return
        content = self.log.form.content_field

        def without_content(part: Json, call_id: str) -> Json:
            is_stored = content in part and call_id in self.results and self.results[call_id] == part[content]
            if not is_stored:
                return part
            return {key: value for key, value in part.items() if key != content} | {"is_stored": True}

        added = [self.log.form.edit_results(each, without_content) for each in messages[at:]]
        entry = self._entry({"at": at, "add": added, "is_end": is_end})
        if not self.id:
            entry["run"] = self.log.next_run(begins=True)
            if self.log.is_in_thread:
                entry["position"] = self.log.adapter.turn_position
                if self.base is not None:
                    entry["base"] = self.base
        self.id = await self.log.write("save messages", self.id or self.prompt_digest, lambda: entry | self._files())
        self.messages = list(messages)
        self.results = {}

    async def report(self, results: Json, events: Events = ()) -> None:
        """Store the results of tool calls, by call id, in a step of their own."""
        entry = self._entry({"results": results})
        await self.log.write(
            "save tool results", [self.id, list(results)], lambda: entry | self._files(), events=events
        )
        self.results |= results

    def prepare(self, results: Json) -> Awaitable[Appends]:
        """Return the log entries that a tool's own step must append to store these results."""
        return self.log.prepare(self._entry({"results": results}))

    def with_files(self, appends: Appends) -> Appends:
        """Add the unsaved files to what `prepare` has returned. They are known only once the tool has ended."""
        files = self._files() if appends else None
        return {self.log.key: [*appends[self.log.key], {"turn": self.id, **files}]} if files else appends

    def _files(self) -> Json:
        """Return the field "files" for the next entry, unless the log has its value already."""
        stored = self.unsaved
        self.unsaved = unsaved_files(self.log.adapter.ctx)
        return {} if self.unsaved == stored else {"files": self.unsaved}

    def load(self, entry: Json) -> None:
        """Apply the turn's next log entry."""

        def with_content(part: Json, call_id: str) -> Json:
            if not part.pop("is_stored", False):
                return part
            return part | {self.log.form.content_field: self.results.get(call_id, OUTCOME_UNKNOWN)}

        self.entries += 1
        self.unsaved = entry.get("files", self.unsaved)
        self.discarded = entry.get("discarded", self.discarded)
        self.results |= entry.get("results", {})
        if "add" in entry:
            self.messages[entry["at"] :] = [self.log.form.edit_results(each, with_content) for each in entry["add"]]
            self.results = {}
            self.has_ended = entry["is_end"]

    def _entry(self, fields: Json) -> Json:
        # The last entry has the whole state, because a tool that was cancelled may not have stored its part.
        old_state = {} if fields.get("is_end") else self.saved_state
        self.saved_state = self.state()
        changed = {key: value for key, value in self.saved_state.items() if old_state.get(key) != value}
        entry = {"turn": self.id or uuid4().hex[:16], **fields}
        if changed:
            entry["state"] = changed
        return entry


def _common_length(old: list[Json], new: list[Json]) -> int:
    """Return how many messages at the start of two lists are equal."""
    for index, (old_message, new_message) in enumerate(zip(old, new, strict=False)):
        if old_message != new_message:
            return index
    return min(len(old), len(new))
