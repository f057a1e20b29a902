"""The simulation with other callers: users who talk, edit, reset and approve, while their threads are summarized.

Each user has one thread, and every message has a text of its own. A summary's text lists the messages that it stands
for, so a history is right if it has each visible message exactly once.
"""

from __future__ import annotations

import asyncio
import base64
import json
from collections import Counter, defaultdict
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from coordinator.api.v1.replication_pb2 import Effects
from coordinator.api.v1.task_pb2 import TaskSignal, TaskSubmission
from coordinator.api.v1.thread_pb2 import ThreadEvent, ThreadPage, ThreadRange, ThreadRewind
from coordinator.apps.threads import model
from coordinator.apps.threads.spans import REWIND_TYPES, span_of_turns
from coordinator.common.model import errors
from coordinator.common.model.keys import key_hash
from coordinator.common.model.scope import Scope
from tests.sim.tasks.instance import Handler
from tests.sim.tasks.oracle import Oracle
from tests.sim.tasks.processes import Kernel
from tests.sim.tasks.scripts import Scripts
from tests.sim.tasks.worker import Worker
from tests.sim.tasks.world import BUSY_S, World
from worker_agent.common.protocol.requests import Append, JournalEntry, ReadThread
from worker_agent.runtime.replay.operations.recorded_waits import WaitEnd
from worker_agent.sdk.threads import ToolCall, UserApprovals, long_history_entry, message_entry, summary_entry
from worker_agent.tasks.owner.machine import Owner
from worker_agent.tasks.owner.store.tenant import Tenant

THREAD = "main"
TALKERS = ("ann", "bob")
SUMMARY_LABEL = 0
PAYMENT = ToolCall("call", "pay", "{}")
APPROVAL = UserApprovals({"go": "Pay?"}, [PAYMENT])


@dataclass
class Transcript:
    """A thread as the rules define it, worked out without spans."""

    events: list[ThreadEvent] = field(default_factory=list)
    superseded_turns: set[int] = field(default_factory=set)
    visible_at: dict[int, list[int]] = field(default_factory=dict)
    """By the thread's length, the positions of the visible events other than summaries."""

    def add(self, event: ThreadEvent) -> None:
        assert event.position == len(self.events) + 1, f"event {event.position} does not continue its thread"
        if event.type in REWIND_TYPES:
            self.superseded_turns.update(range(event.covers.start, event.position))
        self.events.append(event)
        self.visible_at[event.position] = [
            each.position
            for each in self.events
            if each.type != "summary" and each.turn_position not in self.superseded_turns
        ]

    def messages_at(self, length: int) -> list[str]:
        visible = [self.events[position - 1] for position in self.visible_at[length]]
        return [each.text for each in visible if each.type == "user"]


class ThreadOracle(Oracle):
    """Adds the rules of threads."""

    def __init__(self, kernel: Kernel, scripts: Scripts) -> None:
        super().__init__(kernel, scripts)
        self.transcripts = defaultdict[str, Transcript](Transcript)
        self.answers: dict[str, bool] = {}
        """By turn, whether its user was told that the answer counts."""
        self.edits = Counter[str]()
        self.resets = Counter[str]()
        self.seen = Counter[str]()
        """How often each race has happened."""

    def commit(self, record: Effects) -> int:
        version = super().commit(record)
        puts = sorted((each.key, each.value) for each in record.effects if each.key.startswith(model.EVENTS))
        events = [ThreadEvent.FromString(value) for _, value in puts]
        for event in events:
            self.transcripts[record.user].add(event)
            self.seen[event.type] += 1
            self.seen["withdrawn"] += event.is_withdrawn
            self.seen["late event"] += event.superseded_by > 0
            if event.type == "rewind":
                assert any(each.type == "user" and each.position > event.position for each in events), "half an edit"
        tasks = [each.row.task for each in self.unfinished.values() if each.row.task.user == record.user]
        assert sum(each.name == "summaries.talk" for each in tasks) <= 1, "a thread has two summary tasks"
        if events:
            last_turn = max(each.position for each in self.transcripts[record.user].events if each.type == "user")
            asked_at = {
                each.turn: each.position for each in self.transcripts[record.user].events if each.type == "approval"
            }
            for task in tasks:
                is_asking = task.questions and not task.signals and not task.cancel_requested
                assert not (is_asking and asked_at.get(task.id, last_turn) < last_turn), (
                    f"{task.id} asks after a later message"
                )
        return version

    def check_history_read(self, user: str, history: ThreadPage) -> None:
        if not history.thread.length:
            return
        messages = json.loads(history.summary.text or "[]")
        messages += [each.text for each in history.events if each.type == "user"]
        expected = self.transcripts[user].messages_at(history.thread.length)
        assert sorted(messages) == sorted(expected), f"the history of {user} has {messages} instead of {expected}"

    def check_history(self, outputs_per_step: int) -> None:
        assert not self.unfinished, f"stuck: {[each.row for each in self.unfinished.values()][:3]}"
        for user, transcript in self.transcripts.items():
            types = Counter(each.type for each in transcript.events)
            assert types["rewind"] == self.edits[user], f"an edit of {user} was lost or repeated"
            assert types["reset"] == self.resets[user], f"a reset of {user} was lost or repeated"
            assert types["user"] == types["end"], f"a turn of {user} has not ended once"
            for event in transcript.events:
                if event.type == "answer" and event.is_withdrawn:
                    assert not self.answers.get(event.turn), f"both an answer and a message have won in {event.turn}"
                    assert "paid" not in self.tasks[event.turn].steps, f"{event.turn} has paid after a withdrawal"
        events = [event for each in self.transcripts.values() for event in each.events]
        shown = Counter(each.turn for each in events if each.type == "answer" and each.value)
        for turn, has_counted in self.answers.items():
            assert not has_counted or shown[turn] == 1, f"the answer in {turn} is shown {shown[turn]} times"
            assert has_counted or "paid" not in self.tasks[turn].steps, f"{turn} has paid after a refused answer"


class ThreadHandler(Handler):
    """Adds the operations of turns and summary tasks."""

    async def _play(self, kind: str, value: Any, key: str, is_committed: bool) -> None:
        if key in self._journal:
            return
        if kind == "read":
            await self._read_history()
            await self._store(key, long_history_entry(label=SUMMARY_LABEL), message_entry([PAYMENT]))
        elif kind == "ask":
            await self._ask(key)
        elif kind == "summarize":
            await self._summarize(key)
        else:
            await super()._play(kind, value, key, is_committed)

    async def _store(self, key: str, *events: JournalEntry, value: str = "") -> None:
        stored = self.link.append(Append([JournalEntry("step", key, value=value), *events], is_progress=True))
        await (stored or asyncio.sleep(0))
        self._journal[key] = value

    async def _page(self, request: ReadThread) -> ThreadPage:
        encoded: Any = await self.link.serve(request)
        return ThreadPage.FromString(base64.b64decode(encoded))

    async def _read_history(self) -> ThreadPage:
        """Read in small pages, so that rewinds and summaries come between them."""
        history = await self._page(ReadThread(THREAD, 0, 4, "history"))
        thread = history.thread
        events = list(history.events)
        page = history
        while page.has_more:
            await asyncio.sleep(self._world.rng.choice((0, 0, 0.05)))
            page = await self._page(
                ReadThread(THREAD, events[0].position, 4, "history", thread.length, thread.last_summary)
            )
            events[:0] = page.events
        whole = ThreadPage(thread=thread, events=events, summary=history.summary)
        assert isinstance(self._oracle, ThreadOracle)
        self._oracle.check_history_read(self._held.assignment.user, whole)
        return whole

    async def _ask(self, key: str) -> None:
        if "asked" not in self._journal:
            await self._store("asked", *APPROVAL.opened(started_ms=0, until_ms=0))
        signals = await self._wait("committed", await self._commit(key, 3), ["go"], [])
        if signals and "paid" not in self._journal:
            await self._store("paid")
        await self._store(key, *APPROVAL.closed(WaitEnd("go", "true", "user") if signals else None))

    async def _summarize(self, key: str) -> None:
        history = await self._read_history()
        turns = {each.turn_position for each in history.events} - {each.position for each in history.thread.turns}
        covered = [each.text for each in history.events if each.type == "user" and each.position in turns]
        if not covered:
            return
        await asyncio.sleep(self._world.rng.choice((0, 0.3, 1.5)))  # The model call.
        text = json.dumps(json.loads(history.summary.text or "[]") + covered)
        await self._store(
            key, summary_entry(history, text, span_of_turns(history.events, turns, history.summary.covers))
        )
        assert isinstance(self._oracle, ThreadOracle)
        self._oracle.seen["summary written"] += 1


class ThreadWorld(World):
    """Has the faults of `World`."""

    handler_type = ThreadHandler
    oracle_type = ThreadOracle
    oracle: ThreadOracle

    def add_callers(self) -> None:
        self.scripts.add("summaries.talk", "", ("summarize", None))
        callers = [self._post] * 5 + [self._edit] * 3 + [self._answer] * 4 + [self._check] * 2 + [self._reset]
        for _ in range(80):
            caller = partial(self.start, self.rng.choice(callers), self.rng.choice(TALKERS))
            self.at(self.rng.uniform(0, BUSY_S), caller)

    async def _with_tenant[T](self, user: str, action: Callable[[Owner, Tenant], T]) -> T:
        async def run(worker: Worker) -> T:
            owner = await worker.owners.at(key_hash(user))
            tenant = worker.owners.driver.apply(owner.tenant, user)
            return await worker.owners.driver.ask(tenant, partial(action, owner, tenant), is_change=True)

        return await self._ask(key_hash(user), run)

    async def _read_thread(self, user: str, view: str) -> ThreadPage:
        wanted = ThreadRange(thread=THREAD, limit=model.PAGE_EVENTS_MAX, view=view)
        try:
            return await self._with_tenant(user, lambda owner, tenant: owner.threads.read(tenant, wanted, Scope()))
        except errors.Refused:
            return ThreadPage()

    async def _post(self, user: str, rewind: ThreadRewind | None = None) -> None:
        operations: list[tuple[str, Any]] = [("step", self.rng.choice((0.01, 0.3))), ("read", None)]
        if self.rng.random() < 0.5:
            operations.append(("ask", None))
        script = self.scripts.add("talk", user, *operations)
        task = TaskSubmission(
            name=script.name,
            user=user,
            arguments=script.arguments,
            idempotency_key=str(script.label),
            thread=THREAD,
            message=ThreadEvent(text=f"message {script.label}"),
            rewind=rewind,
        )
        await self._ask(key_hash(user), lambda worker: worker.submit(task))

    async def _edit(self, user: str) -> None:
        page = await self._read_thread(user, "visible")
        positions = [each.position for each in page.events if each.type == "user"]
        if not positions:
            return
        await asyncio.sleep(self.rng.choice((0, 0, 1)))
        rewind = ThreadRewind(position=self.rng.choice(positions[-3:]), seen=page.thread.length)
        with suppress(errors.Refused):
            await self._post(user, rewind)
            self.oracle.edits[user] += 1

    async def _reset(self, user: str) -> None:
        event_id = f"reset {self.rng.random()}"

        def reset(owner: Owner, tenant: Tenant) -> None:
            owner.rewinds.request(
                tenant, owner.threads.get(tenant, THREAD, Scope()), ThreadRewind(is_reset=True), event_id
            )

        with suppress(errors.Refused):
            await self._with_tenant(user, reset)
            self.oracle.resets[user] += 1

    async def _answer(self, user: str) -> None:
        page = await self._read_thread(user, "all")
        await asyncio.sleep(self.rng.choice((0, 0, 0.5)))
        for approval in page.approvals:
            if approval.turn in self.oracle.answers:
                continue
            self.oracle.answers[approval.turn] = False
            signal = TaskSignal(id="0" * 24, name="go", value="true", answers=approval.id)
            send = partial(Worker.with_task, task_id=approval.turn, action=partial(Owner.signal, signal=signal))
            try:
                await self._ask(key_hash(user), send)
            except errors.Refused, errors.TaskFinished:
                self.oracle.seen["late answer"] += 1
            else:
                self.oracle.answers[approval.turn] = True

    async def _check(self, user: str) -> None:
        self.oracle.check_history_read(user, await self._read_thread(user, "history"))
        for view in "visible", "all":
            page = await self._read_thread(user, view)
            shown = [each.position for each in page.events if each.type != "summary" and not each.superseded_by]
            assert shown == self.oracle.transcripts[user].visible_at.get(page.thread.length, []), f"a wrong {view} view"
