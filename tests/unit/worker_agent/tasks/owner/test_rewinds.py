"""Rewinds, summaries, withdrawn approvals and search, in the owner. tests/sim/test_thread_faults.py adds faults."""

from __future__ import annotations

from copy import copy
from typing import Any
from unittest.mock import AsyncMock

import pytest

from coordinator.api.v1.dispatch_pb2 import AttemptResult
from coordinator.api.v1.task_pb2 import TaskSignal, TaskUpdate, ThreadCursor
from coordinator.api.v1.thread_pb2 import ThreadPage, ThreadRange, ThreadRewind, ThreadSearch, TurnUsage
from coordinator.apps.threads.model import PAGE_EVENTS_MAX
from coordinator.apps.threads.spans import span_of_turns
from coordinator.common.config.settings import StateSettings
from coordinator.common.model.errors import InvalidRequest, Refused, TaskFinished
from coordinator.common.model.keys import JOURNAL_PREFIX, THREAD_PREFIX
from coordinator.common.model.scope import Scope
from coordinator.fleet.tasks.waits import new_answer
from tests.support.drivers.owner import Attempt, Fleet, run
from worker_agent.tasks.owner.attempts.histories import HISTORY_BYTES_MAX
from worker_agent.tasks.owner.lifecycle import ATTEMPTS_KEPT
from worker_agent.tasks.owner.machine import Owner
from worker_agent.tasks.owner.threads.effects import LISTED_MAX
from worker_agent.tasks.owner.threads.search import BYTES_MAX, search_threads
from worker_agent.tasks.owner.threads.summaries import RETRY_S_MIN

PAY = {"id": "c1", "name": "pay", "arguments": "{}"}


class Chat:
    """Ann's threads. "work" answers side by side, "chat" in order, and "summaries.work" summarizes."""

    def __init__(self) -> None:
        self.fleet = Fleet()
        self.fleet.state_settings = StateSettings()
        self.fleet.catalog = copy(self.fleet.catalog)
        summaries = self.fleet.catalog.tasks["summaries.work"]
        summaries.name = "summaries.work"
        summaries.pool = self.fleet.catalog.tasks["work"].pool
        summaries.traits.summarizes_threads = True
        self.fleet.failover()
        self.fleet.attach(slots=4, names=list(self.fleet.catalog.tasks))

    @property
    def owner(self) -> Owner:
        return self.fleet.worker.owner

    def post(self, text: str, name: str = "work", thread: str = "a", **fields: Any) -> str:
        return self.fleet.submit(name, user="ann", thread=thread, message={"text": text}, **fields)

    def start(self, text: str, **fields: Any) -> Attempt:
        self.post(text, **fields)
        return self.fleet.assigned[-1]

    def talk(self, *texts: str, **fields: Any) -> None:
        """Each turn has three events."""
        for text in texts:
            self.start(text, **fields).finish(result=f'"re {text}"')

    def reset(self, event_id: str = "") -> None:
        tenant = self.owner.tenant("ann")
        self.owner.rewinds.request(
            tenant, self.owner.threads.get(tenant, "a", Scope()), ThreadRewind(is_reset=True), event_id
        )
        self.fleet.settle()

    def read(self, view: str = "visible", limit: int = 1000, **fields: Any) -> ThreadPage:
        wanted = ThreadRange(thread="a", view=view, limit=limit, **fields)
        return self.owner.threads.read(self.owner.tenant("ann"), wanted, Scope())

    def texts(self, view: str = "visible", **fields: Any) -> list[str]:
        page = self.read(view, **fields)
        shown = [each for each in (page.summary, *page.events) if each.type in ("user", "assistant", "summary")]
        return [each.text for each in shown if each.text]

    def ask_for_summary(self, text: str) -> list[Attempt]:
        """Run a turn that finds its history too long, and return the summary tasks that run afterwards."""
        turn = self.start(text)
        send(turn, type="long_history", value='{"tokens": 9}')
        turn.finish(result=f'"re {text}"')
        return [each for each in self.fleet.assigned if each.assignment.name == "summaries.work"]

    def summarize(self, task: Attempt, history: ThreadPage, text: str, *turns: int) -> None:
        covers = span_of_turns(history.events, turns, history.summary.covers)
        fields = {"previous_summary": history.thread.last_summary, "position": history.thread.length}
        task.write(
            thread_changes=[{"thread": "a", "event": {"type": "summary", "text": text, "covers": covers, **fields}}]
        )
        task.finish()

    def answer(self, turn: Attempt, approval_id: str) -> None:
        signal = TaskSignal(id="0" * 24, name="ok", value="true", answers=approval_id)
        self.fleet.on_task(Owner.signal, turn.task_id, signal)

    def search(self, query: str, bytes_max: int = BYTES_MAX, **fields: Any) -> list[str]:
        search = ThreadSearch(query=query, **fields)
        found: list[str] = []
        while True:
            reader = self.owner.shard.reader()
            page = run(
                search_threads(reader, user="ann", search=search, scope=Scope(), pause=AsyncMock(), bytes_max=bytes_max)
            )
            found += [each.excerpt for each in page.matches]
            search.start = page.next
            if not page.next:
                return found


@pytest.fixture
def chat() -> Chat:
    return Chat()


def send(turn: Attempt, **event: Any) -> None:
    turn.write(steps=[b""], thread_changes=[{"event": event}])


def ask(turn: Attempt, **fields: Any) -> None:
    events = [{"type": "question", "signal": "ok"}, {"type": "approval", "signal": "ok", "text": "Pay?", **fields}]
    turn.write(steps=[b""], thread_changes=[{"event": each} for each in events])


def answers_in(chat: Chat) -> list[str]:
    return [each.value for each in chat.read().events if each.type == "answer"]


# Rewinds


def test_an_end_has_the_time_and_usage_of_all_attempts_but_no_cost_for_the_user() -> None:
    chat = Chat()
    chat.post("hi")
    usage = {"tokens": 10, "output_tokens": 4, "cost_usd": 0.25, "unpriced_calls": 1}
    for _ in range(ATTEMPTS_KEPT + 1):
        attempt = chat.fleet.assigned[-1]
        attempt.write(usage=usage)
        attempt.suspend(seconds=5)
        chat.fleet.wait(6)
    chat.fleet.finish(write={"usage": usage})

    attempts = ATTEMPTS_KEPT + 2
    end = chat.read().events[-1]
    assert end.elapsed_ms >= 5_000 * (attempts - 1)
    assert end.usage == TurnUsage(
        tokens=10 * attempts, output_tokens=4 * attempts, cost_usd=0.25 * attempts, unpriced_calls=attempts
    )

    tenant = chat.owner.tenant("ann")
    own = Scope(user="ann")
    subscriber = chat.owner.follow_thread(tenant, ThreadCursor(thread="a"), scope=own, wake=lambda _: None)
    subscriber.on_change()
    chat.fleet.settle()
    update = TaskUpdate()
    subscriber.pull(update)
    page = chat.owner.threads.read(tenant, ThreadRange(thread="a"), own)
    for events in (page.events, update.events):
        assert events[-1].usage == TurnUsage(tokens=10 * attempts, output_tokens=4 * attempts)


def test_an_edit_supersedes_the_later_turns_and_deletes_nothing(chat: Chat) -> None:
    """A repeated request rewinds once, and a read as of an earlier length still gives what it gave."""
    chat.talk("one", "two", "three")
    chat.talk("2", rewind={"position": 4}, idempotency_key="edit")
    chat.post("2", rewind={"position": 4}, idempotency_key="edit")
    assert chat.texts() == ["one", "re one", "2", "re 2"]
    assert [each.superseded_by for each in chat.read("all").events] == [0] * 3 + [10] * 6 + [0] * 4
    assert chat.texts(as_of=9) == ["one", "re one", "two", "re two", "three", "re three"]


def test_pages_of_the_visible_transcript_skip_what_is_superseded(chat: Chat) -> None:
    chat.talk("one", "two", "three")
    chat.talk("3", rewind={"position": 7})
    chat.talk("2", rewind={"position": 4})
    last = chat.read(limit=4)
    first = chat.read(limit=3, before=last.events[0].position)
    assert [each.position for each in (*first.events, *last.events)] == [1, 2, 3, 14, 15, 16, 17]
    assert (first.has_more, last.has_more) == (False, True)
    assert [each.position for each in chat.read(after=2, limit=2).events] == [3, 14]


def test_a_rewind_keeps_the_later_events_of_an_earlier_turn(chat: Chat) -> None:
    """And what a cancelled turn still writes is superseded, although it follows the rewind."""
    first = chat.start("one")
    second = chat.start("two")
    first.finish(result='"re one"')
    chat.talk("2", rewind={"position": 2})
    assert second.news.is_cancelled
    second.write(outputs=[{"kind": "output", "value": '"re two"'}])
    second.finish("CANCELLED")
    assert chat.texts() == ["one", "re one", "2", "re 2"]
    assert chat.search("re two") == []


def test_a_rewind_to_a_taken_message_supersedes_the_reply_to_it(chat: Chat) -> None:
    taker = chat.start("one", name="chat")
    taken_id = chat.post("two", name="chat")
    taker.ask(take={"room": 1})
    taker.finish(result='"re both"', write={"changes": {"taken": [taken_id]}})
    chat.talk("2", rewind={"position": 2})
    assert chat.texts() == ["one", "2", "re 2"]


def test_a_refused_edit_changes_nothing(chat: Chat) -> None:
    """A stale tab has not seen the second message, and another names one that is superseded or no message."""
    chat.talk("one", "two")
    with pytest.raises(Refused, match="has changed since position 3"):
        chat.post("1", rewind={"position": 1, "seen": 3})
    with pytest.raises(InvalidRequest, match="no message of the user at position 2"):
        chat.post("1", rewind={"position": 2})
    chat.talk("2", rewind={"position": 4, "seen": 4})
    with pytest.raises(Refused, match="is superseded"):
        chat.post("II", rewind={"position": 4})
    assert chat.texts() == ["one", "re one", "2", "re 2"]


def test_a_rewind_names_the_tools_that_ran(chat: Chat) -> None:
    turn = chat.start("book and pay")
    send(turn, type="assistant", tool_calls=[{"id": "c0", "name": "book", "arguments": '"secret"'}, PAY])
    ask(turn, tool_calls=[PAY])
    chat.talk("never mind", rewind={"position": 1})
    rewind = chat.read().events[0]
    assert (rewind.type, list(rewind.tool_names)) == ("rewind", ["book"])
    assert not chat.read().approvals


def pay(chat: Chat) -> Attempt:
    """Start a turn that is approved, and runs steps."""
    turn = chat.start("book")
    ask(turn)
    chat.answer(turn, chat.read().approvals[0].id)
    turn.write(starting_steps=["pay", "pay", "mail"], is_lazy=True)
    return turn


def test_a_rewind_names_approvals_and_steps_and_passes_them_on(chat: Chat) -> None:
    """The same approval is listed each time that it was given."""
    chat.talk("hi")
    for _ in range(2):
        pay(chat).finish()
        message, *_, end = (each for each in chat.read().events if each.turn == chat.read().events[-1].turn)
        assert end.effect_step_names == ["pay", "mail"]
        chat.talk("never mind", rewind={"position": message.position})
    chat.talk("hello", rewind={"position": 1})
    rewind = chat.read().events[0]
    assert rewind.approved_prompts == ["Pay?", "Pay?"]
    assert rewind.effect_step_names == ["pay", "mail"]
    assert not rewind.has_unlisted_effects


@pytest.mark.parametrize("is_running", [True, False])
def test_a_rewind_names_the_steps_of_an_unfinished_turn(chat: Chat, is_running: bool) -> None:
    """One that runs may be in the middle of another."""
    turn = pay(chat)
    if not is_running:
        turn.suspend(seconds=60)
    chat.post("never mind", rewind={"position": 1})
    rewind = chat.read().events[0]
    assert rewind.effect_step_names == ["pay", "mail"]
    assert rewind.has_unlisted_effects == is_running


def test_too_many_steps_are_not_passed_over_in_silence(chat: Chat) -> None:
    """The end and the rewind say that their lists are incomplete."""
    turn = chat.start("work")
    turn.write(starting_steps=[f"step {number}" for number in range(LISTED_MAX + 1)])
    turn.finish()
    chat.talk("never mind", rewind={"position": 1})
    assert chat.read().events[0].has_unlisted_effects


@pytest.mark.parametrize("outcome", ["TIMED_OUT", "CRASHED", "FAILED"])
@pytest.mark.parametrize("names", [[], ["pay"]])
def test_an_end_names_the_step_that_was_cut_off(chat: Chat, outcome: str, names: list[str]) -> None:
    """A turn that has begun none certainly has no effects."""
    turn = chat.start("work")
    turn.write(starting_steps=names, is_lazy=True)
    turn.finish(outcome, is_final=True)
    end = chat.read().events[-1]
    assert (end.effect_step_names, end.lists_effects, end.has_unlisted_effects) == (names, True, False)


def test_a_refused_result_still_names_its_steps(chat: Chat) -> None:
    """The user presses Stop just before the handler returns, and the step's name arrives with the result."""
    turn = chat.start("work")
    chat.fleet.on_task(Owner.cancel, turn.task_id)
    turn.finish(write={"starting_steps": ["pay"]})
    assert chat.read().events[-1].effect_step_names == ["pay"]


def test_a_crash_may_hide_a_step(chat: Chat) -> None:
    """The instance says whether an announcement may have been lost."""
    chat.start("work").finish("CRASHED", is_final=True, may_lack_steps=True)
    assert chat.read().events[-1].has_unlisted_effects


def test_a_short_history_comes_with_the_turns_that_read_it_first(chat: Chat) -> None:
    """It is what the request would return. Another handler gets none, and neither does a long thread's turn."""
    wanted = ThreadRange(thread="a", limit=PAGE_EVENTS_MAX, view="history")
    first = chat.start("hi")
    assert not first.assignment.HasField("history")
    first.ask(read_thread=wanted)
    first.finish()

    second = chat.start("again")
    assert second.assignment.history == second.ask(read_thread=wanted).thread_page
    second.finish()

    other = chat.start("hello", name="chat")
    assert not other.assignment.HasField("history")
    other.finish(result=f'"{"a" * HISTORY_BYTES_MAX}"')
    assert not chat.start("more").assignment.HasField("history")


def test_a_lost_attempt_may_have_done_anything(chat: Chat) -> None:
    """Its announcement of a step may have been lost with it."""
    turn = chat.start("work")
    attempt = chat.owner.table.attempt_of(turn.task_id)
    chat.owner.leases.abort(attempt, AttemptResult(outcome="ATTEMPT_OUTCOME_LOST", error="lost", is_final=True))
    chat.fleet.settle()
    assert chat.read().events[-1].has_unlisted_effects


PUT = {"mutations": [{"key": "balance", "put": b"1"}]}


@pytest.mark.parametrize(
    ("write", "is_counted"),
    [
        ({"changes": PUT}, True),
        ({"transaction": {"changes": PUT}}, True),
        ({"appends": PUT, "is_early_commit": True}, True),
        ({"appends": PUT}, False),
        ({"changes": {}}, False),
    ],
)
def test_a_rewind_reports_the_handlers_changes(chat: Chat, write: dict[str, Any], is_counted: bool) -> None:
    """What an adapter appends does not count."""
    turn = chat.start("work")
    turn.write(**write)
    turn.finish()
    chat.talk("never mind", rewind={"position": 1})
    assert chat.read().events[0].has_changed_state == is_counted


def test_a_rewind_names_child_tasks(chat: Chat) -> None:
    """A child may pay in its parent's place."""
    turn = chat.start("work")
    turn.child("work", is_detached=True)
    turn.finish()
    chat.post("never mind", rewind={"position": 1})
    assert chat.read().events[0].child_task_names == ["work"]


def test_the_effects_of_a_turn_from_before_cluster_version_3_are_unknown(chat: Chat) -> None:
    """Its end lists no steps, whatever it has done."""
    chat.owner.turns._cluster_version = lambda: 2
    chat.talk("hi")
    chat.post("never mind", rewind={"position": 1})
    assert chat.read().events[0].has_unlisted_effects


def test_effects_are_stored_only_from_cluster_version_3(chat: Chat) -> None:
    """An older owner would not pass them on."""
    chat.owner.turns._cluster_version = lambda: 2
    chat.owner.rewinds._cluster_version = lambda: 2
    pay(chat).finish()
    chat.talk("never mind", rewind={"position": 1})
    assert not any(each.effect_step_names or each.approved_prompts for each in chat.read("all").events)


def test_a_title_follows_an_edit_unless_it_was_chosen(chat: Chat) -> None:
    chat.talk("my salary is 90k")
    chat.talk("hello", rewind={"position": 1})
    assert chat.read().thread.title == "hello"
    turn = chat.start("name it")
    turn.write(thread_changes=[{"thread": "a", "event": {"type": "title", "text": " A\ntrip "}}])
    chat.talk("hi", rewind={"position": 5})
    assert chat.read().thread.title == "A trip"


def test_a_repeated_reset_applies_once(chat: Chat) -> None:
    chat.talk("one")
    chat.reset("r1")
    chat.talk("two")
    chat.reset("r1")
    assert chat.texts() == ["two", "re two"]


def test_a_turn_that_resets_its_thread_keeps_itself_and_later_messages(chat: Chat) -> None:
    chat.talk("one")
    turn = chat.start("new topic", name="chat")
    chat.post("two", name="chat")
    turn.write(thread_changes=[{"thread": "a", "event": {"type": "reset"}}])
    turn.finish(result='"done"')
    assert chat.texts() == ["new topic", "two", "done"]
    chat.talk("2", rewind={"position": 5})
    assert chat.texts() == ["new topic", "done", "2", "re 2"]


def test_deleting_a_rewound_thread_leaves_no_rows(chat: Chat) -> None:
    chat.talk("one")
    chat.talk("1", rewind={"position": 1})
    chat.reset()
    (summary,) = chat.ask_for_summary("two")
    chat.owner.thread_deletion.start(chat.owner.tenant("ann"), "a")
    chat.fleet.wait(1)
    assert chat.owner.tenant("ann").keys(THREAD_PREFIX) == []
    assert summary.news.is_cancelled


# Summaries


def test_a_history_is_the_latest_summary_and_what_it_does_not_cover(chat: Chat) -> None:
    """An unfinished turn stays outside it. A rewind into a summary goes back to the one before."""
    waiting = chat.start("one")
    chat.talk("two")
    (task,) = chat.ask_for_summary("three")
    assert task.assignment.arguments == '{"tokens": 9, "thread": "a"}'
    chat.summarize(task, chat.read("history"), "S1", 2)
    waiting.finish(result='"re one"')
    assert chat.texts("history") == ["S1", "one", "three", "re three", "re one"]

    (task,) = chat.ask_for_summary("four")
    chat.summarize(task, chat.read("history"), "S2", 1, 5, 11)
    assert chat.texts("history") == ["S2"]
    chat.talk("4", rewind={"position": 11})
    assert chat.texts("history") == ["S1", "one", "three", "re three", "re one", "4", "re 4"]
    chat.reset()
    assert chat.texts("history") == []


@pytest.mark.parametrize(("position", "expected"), [(1, ["x", "re x"]), (4, ["S", "x", "re x"])])
def test_a_summary_is_dropped_if_a_rewind_reaches_into_it(chat: Chat, position: int, expected: list[str]) -> None:
    chat.talk("one")
    (task,) = chat.ask_for_summary("two")
    history = chat.read("history")
    chat.talk("x", rewind={"position": position})
    chat.summarize(task, history, "S", 1)
    assert chat.texts("history") == expected


def test_a_summary_of_a_deleted_thread_does_not_reach_its_successor(chat: Chat) -> None:
    (task,) = chat.ask_for_summary("secret")
    history = chat.read("history")
    chat.owner.thread_deletion.start(chat.owner.tenant("ann"), "a")
    chat.fleet.wait(1)
    chat.talk("one")
    chat.summarize(task, history, "the secret", 1)
    assert chat.texts("all") == ["one", "re one"]


def test_deleting_a_thread_deletes_the_journal_of_its_summary(chat: Chat) -> None:
    def stored() -> bytes:
        tenant = chat.owner.tenant("ann")
        return b"".join(tenant.get(each) for each in tenant.keys(JOURNAL_PREFIX, 100_000))

    (task,) = chat.ask_for_summary("one")
    task.write(steps=[b"the model's words"], lines=[b"the model's words"])
    chat.summarize(task, chat.read("history"), "S", 1)
    assert b"the model's words" in stored()
    chat.owner.thread_deletion.start(chat.owner.tenant("ann"), "a")
    chat.fleet.wait(1)
    assert b"the model's words" not in stored()


def test_a_summary_task_of_another_pool_is_not_started(chat: Chat) -> None:
    chat.fleet.catalog.tasks["summaries.work"].pool = "other"
    chat.ask_for_summary("secret")
    assert not chat.owner.threads.get(chat.owner.tenant("ann"), "a", Scope()).summary_task


def test_a_thread_has_one_summary_task_and_backs_off_after_a_failure(chat: Chat) -> None:
    (task,) = chat.ask_for_summary("one")
    chat.fleet.failover()
    assert chat.ask_for_summary("two") == [task]
    for delay_s in RETRY_S_MIN, 2 * RETRY_S_MIN:
        task.finish("REJECTED")
        chat.fleet.wait(delay_s - 1)
        assert chat.ask_for_summary("too soon") == []
        chat.fleet.wait(1)
        (task,) = chat.ask_for_summary("again")


def test_a_history_read_does_not_grow_with_the_thread(chat: Chat, monkeypatch: pytest.MonkeyPatch) -> None:
    """Neither summarized nor superseded events are read."""
    chat.talk(*map(str, range(40)))
    (task,) = chat.ask_for_summary("last")
    chat.summarize(task, chat.read("history"), "S", *range(1, 61, 3))
    chat.talk("x", rewind={"position": 61})
    tenant = chat.owner.tenant("ann")
    keys: list[str] = []
    get = tenant.get
    monkeypatch.setattr(tenant, "get", lambda key: keys.append(key) or get(key))  # type: ignore[func-returns-value]
    assert chat.texts("history") == ["S", "x", "re x"]
    assert len(keys) < 10


# Approvals


def test_a_message_before_a_question_withdraws_it_only_by_asking_another(chat: Chat) -> None:
    first = chat.start("pay 500")
    second = chat.start("no, 50", name="chat")
    ask(first)
    assert [each.turn for each in chat.read().approvals] == [first.task_id]
    ask(second)
    assert [each.turn for each in chat.read().approvals] == [second.task_id]
    assert first.news.is_cancelled


def test_a_later_message_withdraws_an_approval(chat: Chat) -> None:
    """The turn has not stopped yet when the late answers arrive."""
    turn = chat.start("pay 500", name="chat")
    ask(turn, tool_calls=[PAY])
    chat.post("no, 50", name="chat")
    assert turn.news.is_cancelled
    approval, answer, result = (each for each in chat.read().events if each.type != "user")
    assert (answer.approval_id, answer.is_withdrawn) == (approval.id, True)
    assert not chat.read().approvals
    assert (result.tool_call_id, "did not run" in result.text) == ("c1", True)
    assert "asked again" in result.text
    chat.fleet.failover()
    for answers in approval.id, "":
        with pytest.raises(TaskFinished, match="a later message has cancelled"):
            chat.answer(turn, answers)
    turn.finish("CANCELLED")
    end = chat.read().events[-1]
    assert (end.state, end.error_code) == ("cancelled", "withdrawn")


def test_an_answer_that_comes_first_wins_before_the_handler_has_seen_it(chat: Chat) -> None:
    turn = chat.start("pay 500")
    ask(turn, tool_calls=[PAY])
    chat.answer(turn, chat.read().approvals[0].id)
    chat.post("thanks")
    assert not turn.news.is_cancelled
    assert not any(each.is_withdrawn for each in chat.read().events)


@pytest.mark.parametrize("state", ["running", "queued", "paused"])
def test_an_answer_shows_at_once_and_another_one_is_refused(chat: Chat, state: str) -> None:
    """The handler takes the answer only much later, and the thread does not repeat it then."""
    turn = chat.start("refund")
    ask(turn)
    (approval,) = chat.read().approvals
    if state != "running":
        turn.suspend(3_600, signals=["ok"])
    if state == "queued":
        chat.fleet.kill()
    yes = new_answer("ok", True, approval.id)
    chat.fleet.on_task(Owner.signal, turn.task_id, yes)
    if state == "paused":
        chat.fleet.finish("PAUSED")
    chat.fleet.failover()

    page = chat.read()
    assert (list(page.approvals), page.thread.turns[0].needs_answer) == ([], False)
    assert (page.events[-1].approval_id, page.events[-1].value) == (approval.id, "true")
    chat.fleet.on_task(Owner.signal, turn.task_id, yes)  # The request is repeated.
    with pytest.raises(Refused, match="no longer asks"):
        chat.fleet.on_task(Owner.signal, turn.task_id, new_answer("ok", False, approval.id))

    chat.fleet.attach(slots=4, app_version="fixed")
    (turn,) = chat.fleet.assigned
    send(turn, type="answer", signal="ok", value="true")
    assert answers_in(chat) == ["true"]


def test_a_plain_signal_closes_all_approvals_of_its_wait(chat: Chat) -> None:
    turn = chat.start("drink")
    send(turn, type="question", signal="ok no")
    for signal in "ok", "no":
        send(turn, type="approval", signal=signal)
    approval = chat.read().approvals[0]
    chat.fleet.signal(turn.task_id, "no")
    assert (list(chat.read().approvals), answers_in(chat)) == ([], ["", "true"])
    with pytest.raises(Refused, match="no longer asks"):
        chat.answer(turn, approval.id)
    chat.post("thanks")
    assert not turn.news.is_cancelled


def test_a_thread_says_so_if_a_wait_had_ended_before_its_answer(chat: Chat) -> None:
    """Its time was up, which only the handler knows."""
    turn = chat.start("refund")
    ask(turn)
    (approval,) = chat.read().approvals
    chat.answer(turn, approval.id)
    send(turn, type="answer", signal="ok")
    assert (answers_in(chat), chat.read().events[-1].approval_id) == (["true", ""], approval.id)


def test_an_approval_stays_if_it_opts_out_or_its_turn_has_taken_the_message(chat: Chat) -> None:
    lasting = chat.start("one")
    ask(lasting, outlasts_messages=True)
    taker = chat.start("pay 500", name="chat")
    chat.post("no, 50", name="chat")
    taker.ask(take={"room": 1})
    ask(taker)
    assert len(chat.read().approvals) == 2


# Search


def test_a_search_omits_edits_and_includes_what_precedes_a_reset(chat: Chat) -> None:
    """Small pages give the same result, across threads."""
    chat.talk("tea 0", thread="b")
    chat.talk("tea 1", "tea 2")
    chat.talk("tea 3", rewind={"position": 4})
    chat.reset()
    chat.talk("tea 4")
    expected = [text for number in (4, 3, 1, 0) for text in (f"re tea {number}", f"tea {number}")]
    assert chat.search("TEA") == chat.search("tea", limit=1) == chat.search("tea", bytes_max=1) == expected
    assert chat.search("tea re", thread="b", limit=1) == ["re tea 0"]
    assert chat.search("tea", thread="missing") == []


@pytest.mark.parametrize(
    ("text", "query"),
    [
        ("Котик", "котик"),
        ("Straße", "STRASSE"),
        ("我的护照号码", "护照"),
        ("cafe\u0301", "café"),
        ("5% (a_b)", "% (a_"),
    ],
)
def test_a_search_works_in_any_script(chat: Chat, text: str, query: str) -> None:
    chat.post(text)
    chat.post("other")
    assert chat.search(query) == [text]


@pytest.mark.parametrize("filler", ["x ", "\u00df ", "e\u0301", "\ufb03"])
def test_an_excerpt_shows_the_word_in_a_long_message(chat: Chat, filler: str) -> None:
    chat.post(filler * 5000 + "Needle" + " y" * 5000)
    (excerpt,) = chat.search("needle")
    assert "Needle" in excerpt
    assert len(excerpt) <= 300
