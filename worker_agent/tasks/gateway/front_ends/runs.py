"""Follow a *run*: the turns of a thread that one request from a front end starts or joins."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Mapping, Sequence
from contextlib import aclosing
from typing import NamedTuple

from coordinator.api.v1.thread_pb2 import OpenTurn, ThreadEvent, ThreadPage
from coordinator.apps.threads.calls import ThreadCalls
from coordinator.apps.threads.model import PAGE_EVENTS_MAX
from coordinator.common.model.errors import RefusalReason, Refused
from worker_agent.common.answers import find_misfit
from worker_agent.tasks.gateway.usage import Usage

HISTORY_EVENTS = PAGE_EVENTS_MAX
HISTORY_BYTES = 3 << 20
"""`FrontEndRun.load` reads no further page beyond this size. AG-UI's client refuses an event of over 10 MiB, and a
snapshot of the history is one event."""
RECENT_EVENTS = 30
"""How many of a thread's last events a request loads at first.

They are enough to recognize a repeated message, and a client that has missed something.
"""


class FrontEndRun:
    """One run. It is over once each of its turns has ended or waits for the user. A missing thread counts as empty."""

    def __init__(self, calls: ThreadCalls, thread: str, usage: Usage) -> None:
        self.calls = calls
        self.usage = usage
        self.thread = thread
        self.turns: set[str] = set()
        self.page = ThreadPage()
        """The thread as last read, without its events."""
        self.events: list[ThreadEvent] = []
        """The thread's latest visible events, oldest first, as read by the last `load`. `follow` drops them."""
        self.has_earlier = False
        """Whether the thread has visible events before `events`."""
        self._ends: dict[str, ThreadEvent] = {}
        self._answered: set[str] = set()
        self._results: dict[str, str] = {}
        """The results of tools that the web page has run and the handler has not waited for yet, by call id."""

    async def load(self, limit: int) -> None:
        """Read the last visible events, up to about HISTORY_BYTES."""
        self._drop_events()
        await self.usage.reserve_memory()
        page = self.page
        try:
            page = await self.calls.read(self.thread, limit=limit, view="visible")
        except Refused as error:
            if error.reason is not RefusalReason.NOT_FOUND:
                raise
        self.page = _without_events(page)
        events = list(page.events)
        size_bytes = page.ByteSize()
        has_earlier = page.has_more
        while events and has_earlier and len(events) < limit and size_bytes < HISTORY_BYTES:
            before = events[0].position
            earlier = await self.calls.read(self.thread, before=before, limit=limit - len(events), view="visible")
            has_earlier = earlier.has_more
            events = [*earlier.events, *events]
            size_bytes += earlier.ByteSize()
        self.usage.hold_history(size_bytes)
        self._note_ends(events)
        self.events = events
        self.has_earlier = has_earlier

    def _drop_events(self) -> None:
        if self.events:
            self.events = []
            self.usage.hold_history(0)

    def _note_ends(self, events: Sequence[ThreadEvent]) -> None:
        # An event that is not copied keeps its whole page in memory.
        ends = ThreadPage(events=[each for each in events if each.type == "end"])
        self._ends |= {each.turn: each for each in ends.events}

    def history(self, last: int) -> list[ThreadEvent]:
        """Return the loaded events up to position `last`, without a first turn whose start was not loaded."""
        events = [each for each in self.events if each.position <= last]
        if not self.has_earlier:
            return events
        starts = (index for index, each in enumerate(events) if each.type == "user")
        return events[next(starts, 0) :]

    def unfinished(self) -> list[OpenTurn]:
        """Return the turns that have not ended, except for those that a rewind has cancelled."""
        return [each for each in self.page.thread.turns if not each.superseded_by]

    async def start_of(self, turn: str) -> int:
        """Return the position of a turn's message, or 0 unless it is unfinished or in the history."""
        position = self._loaded_start_of(turn)
        if not position:
            await self.load(HISTORY_EVENTS)
            position = self._loaded_start_of(turn)
        return position

    def _loaded_start_of(self, turn: str) -> int:
        positions = {each.turn: each.position for each in self.events if each.type == "user"}
        positions |= {each.id: each.position for each in self.unfinished()}
        return positions.get(turn, 0)

    async def answer(self, answers: Mapping[str, object]) -> None:
        """Answer approvals by their ids. Clients repeat their answers, so those that are not open are ignored."""
        questions = [each for each in self.page.approvals if not each.is_front_end_call]
        for approval_id, value in choose_answers(questions, answers).items():
            await self._send_answer(approval_id, value)

    async def give_results(self, results: Mapping[str, str]) -> set[str]:
        """Take the results of the page's tools by their calls' ids, and return the turns that need them.

        A page may run all calls of a reply at once, while the handler waits for one after the other. So the run keeps
        each result until a wait asks for it.
        """
        unfinished = {each.id for each in self.unfinished()}
        open_calls: dict[str, str] = {}
        for event in (*self.events, *self.page.approvals):
            if event.turn in unfinished:
                open_calls |= {call.id: event.turn for call in event.tool_calls}
                open_calls.pop(event.tool_call_id, None)
        self._results = {call_id: text for call_id, text in results.items() if call_id in open_calls}
        turns = {open_calls[call_id] for call_id in self._results}
        await self._send_results()
        return turns

    async def _send_results(self) -> None:
        for approval in self.page.approvals:
            if approval.is_front_end_call and approval.tool_calls[0].id in self._results:
                await self._send_answer(approval.id, self._results.pop(approval.tool_calls[0].id))

    async def _send_answer(self, approval_id: str, value: object) -> None:
        self._answered.add(approval_id)
        try:
            await self.calls.answer(self.thread, approval_id, value)
        except Refused as error:
            if error.reason is not RefusalReason.PRECONDITION:
                raise

    async def follow(self, position: int) -> AsyncGenerator[Sequence[ThreadEvent]]:
        """Yield the whole thread's events after a position, and its drafts, until the run is over."""
        await self._send_results()
        if self._is_over(position):
            return
        self._drop_events()
        self.usage.release_memory()
        async with aclosing(self.calls.follow(self.thread, position)) as updates:
            async for update in updates:
                yield update.events
                stored = [each for each in update.events if each.position]  # A draft has no position.
                if not stored:
                    continue
                position = stored[-1].position
                self._note_ends(stored)
                changes_turns = any(each.type in ("approval", "answer", "end") for each in stored)
                if changes_turns and position > self.page.thread.length:
                    # No event says who has taken a message.
                    self.page = _without_events(await self.calls.read(self.thread, limit=1))
                    await self._send_results()
                if self._is_over(position):
                    return

    def replier(self, turn: str) -> str:
        """Return the turn that holds a turn's reply: itself, or the one that has taken its message."""
        for unfinished in self.page.thread.turns:
            if unfinished.id == turn:
                return unfinished.taker or turn
        end = self._ends.get(turn)
        return end.taker if end and end.taker else turn

    def approvals(self) -> list[ThreadEvent]:
        """Return the open approvals that the run's turns wait for."""
        repliers = set(map(self.replier, self.turns))
        return [each for each in self.page.approvals if each.turn in repliers]

    def end(self) -> ThreadEvent | None:
        """Return the latest "end" event of the run's turns."""
        return max(filter(None, map(self._ends.get, self.turns)), key=lambda each: each.position, default=None)

    def _is_over(self, position: int) -> bool:
        approvals = self.approvals()
        # The page may have been read before this run sent its answers.
        waiting = {each.turn for each in approvals} - {each.turn for each in approvals if each.id in self._answered}
        unfinished = {self.replier(each.id) for each in self.page.thread.turns if each.id in self.turns}
        return position >= self.page.thread.length and unfinished <= waiting


def _without_events(page: ThreadPage) -> ThreadPage:
    return ThreadPage(thread=page.thread, approvals=page.approvals)


def choose_answers(approvals: Sequence[ThreadEvent], answers: Mapping[str, object]) -> dict[str, object]:
    """Return the signals' values for some open approvals, by id.

    `{"approved": BOOLEAN, "reason": TEXT}` becomes the boolean. The refusal of a tool call becomes its reason, which
    the adapters tell the model. A handler's own wait never gets that, because it could take a string for yes.

    Clients answer all approvals, but the signals of one `ctx.select` are alternatives, and a second one would answer
    the next wait. So of those with the same prompt, only one is answered, and by preference not with a refusal.
    """
    chosen: dict[tuple[str, str], _Choice] = {}
    for approval in approvals:
        if approval.id not in answers:
            continue
        wait = (approval.turn, approval.id if approval.tool_calls else approval.text)
        earlier = chosen.get(wait)
        if earlier is None or earlier.value is False:
            chosen[wait] = _Choice(approval.id, _signal_value(approval, answers[approval.id]))
    return {choice.approval_id: choice.value for choice in chosen.values()}


class _Choice(NamedTuple):
    approval_id: str
    value: object


def _signal_value(approval: ThreadEvent, answer: object) -> object:
    if not isinstance(answer, dict) or "approved" not in answer or not answer.keys() <= {"approved", "reason"}:
        return answer
    # A question's own schema may have the same fields.
    if approval.expects.refuses_yes and not find_misfit(approval.expects, answer):
        return answer
    if answer["approved"] is True:
        return True
    reason = answer.get("reason")
    takes_reason = approval.expects.takes_reason if approval.HasField("expects") else bool(approval.tool_calls)
    if takes_reason and reason and isinstance(reason, str):
        return reason
    return False
