"""What an owner stores of a thread, and what its readers see, through stalls, failovers and lost instances."""

from __future__ import annotations

import cProfile
import json
import pstats
from dataclasses import replace
from random import Random

import pytest

from coordinator.api.v1.task_pb2 import JournalEntry, KeptKey, TaskUpdate, ThreadCursor
from coordinator.api.v1.thread_pb2 import ThreadEvent, ThreadRange, ThreadRow
from coordinator.apps.threads import model
from coordinator.apps.threads.drafts import Drafts
from coordinator.common.config.settings import StateSettings
from coordinator.common.model.errors import QueueFull, Refused
from coordinator.common.model.keys import JOURNAL_PREFIX
from coordinator.common.model.options import DAY_S
from coordinator.common.model.scope import Scope
from coordinator.fleet.tasks.notices import DEFAULTS
from tests.support.drivers.owner import Fleet
from worker_agent.cluster.state.writes import encode_record
from worker_agent.tasks.owner.machine import Owner


class Reader:
    """Shows a thread as a front end would, and reconnects when it must."""

    def __init__(self, fleet: Fleet) -> None:
        self.events: list[ThreadEvent] = []
        self.shown: dict[str, str] = {}
        self._fleet, self._drafts = fleet, Drafts()
        self.connect()

    def connect(self) -> None:
        cursor, self._is_woken = ThreadCursor(thread="a", after=len(self.events)), False
        owner = self._fleet.worker.owner
        self._subscriber = owner.follow_thread(owner.tenant("ann"), cursor, scope=Scope(), wake=self._wake)
        self._subscriber.on_change()
        self._fleet.settle()

    def _wake(self, _: object) -> None:
        self._is_woken = True

    def read(self) -> None:
        while self._is_woken:
            self._is_woken = False
            self._subscriber.pull(update := TaskUpdate())
            for event in update.events:
                self.events += [event] if event.position else []
                for each in self._drafts.add(event):
                    self.shown[each.id] = ("" if each.is_replacement else self.shown.get(each.id, "")) + each.text


@pytest.fixture
def fleet() -> Fleet:
    (fleet := Fleet()).state_settings = StateSettings()
    fleet.failover()
    fleet.attach(slots=2)
    return fleet


def post(fleet: Fleet, thread: str = "a", text: str = "hi", **fields: object) -> str:
    return fleet.submit("work", user="ann", thread=thread, message={"text": text}, **fields)


def transcript(fleet: Fleet) -> list[ThreadEvent]:
    owner = fleet.worker.owner
    return list(owner.threads.read(owner.tenant("ann"), ThreadRange(thread="a", limit=1000), Scope()).events)


@pytest.mark.parametrize("seed", range(30))
def test_a_reader_ends_with_the_transcript_whatever_fails(fleet: Fleet, seed: int) -> None:
    """It never gets an event that a failover takes back, and each turn ends once."""
    rng, reader, turns = Random(seed), Reader(fleet), [post(fleet)]
    outputs: dict[int, int] = {}
    for number in range(150):
        attempt = rng.choice(fleet.assigned) if fleet.assigned else None
        match rng.choice(["emit"] * 6 + ["read"] * 4 + ["retract", "store", "finish", "post", "stall", "fail", "wait"]):
            case "emit" | "retract" as action if attempt:
                count = outputs.get(attempt.held.id, attempt.assignment.outputs)
                entry = JournalEntry(kind="output", value=json.dumps(f"{number} "))
                if action == "retract" and count:
                    entry = JournalEntry(kind="retraction", value=json.dumps([count]))
                outputs[attempt.held.id] = count + 1
                attempt.write(outputs=[entry], is_lazy=True)
            case "store" if attempt:
                attempt.write(steps=[b""], thread_changes=[{"event": {"type": "assistant"}}])
            case "finish" if attempt:
                attempt.finish(rng.choice(["SUCCEEDED", "RELEASED", "REJECTED"]), result='"done"')
            case "post" if not fleet.worker.is_stalled:
                turns.append(post(fleet))
            case "stall":
                fleet.worker.is_stalled = not fleet.worker.is_stalled
            case "fail":
                if rng.random() < 0.5:
                    fleet.kill()
                fleet.failover()
                fleet.attach(slots=2)
                reader.connect()
            case "wait":
                fleet.wait(1)
            case "read":
                reader.read()
    fleet.worker.is_stalled = False
    for turn in turns:
        fleet.cancel(turn)
    while fleet.assigned:
        fleet.finish("CANCELLED")
    reader.read()
    stored = transcript(fleet)
    assert reader.events == stored
    assert sorted(each.turn for each in stored if each.type == "end") == sorted(turns)
    messages = {each.id: each.text for each in stored if each.type == "assistant"}
    assert {key: text for key, text in reader.shown.items() if text} == messages


def test_a_users_reader_is_told_of_an_outage_without_its_cause(fleet: Fleet) -> None:
    post(fleet)
    subscriber = fleet.worker.owner.follow_thread(
        fleet.worker.owner.tenant("ann"), ThreadCursor(thread="a", after=1), scope=Scope("ann"), wake=lambda _: None
    )
    subscriber.on_change()
    fleet.finish("OUTAGE", error="503 from a secret host")
    subscriber.pull(update := TaskUpdate())
    told = [(each.text, each.waiting_reason) for each in update.events if each.type == "waiting"]
    assert told == [(DEFAULTS["provider"], "")]


def test_a_turn_costs_the_same_in_a_thread_of_100_000_messages(fleet: Fleet) -> None:
    """The owner makes as many Python calls, and writes as many rows."""

    def cost(thread: str) -> tuple[int, int]:
        before = fleet.worker.rows.sequence
        with cProfile.Profile() as profile:
            post(fleet, thread)
            fleet.assigned[0].ask(read_thread={"thread": thread, "limit": 2})
            fleet.finish(result='"hello"')
        calls = pstats.Stats(profile).stats.items()  # type: ignore[attr-defined]
        return sum(
            each[0] for (path, _, _), each in calls if "worker_agent" in path
        ), fleet.worker.rows.sequence - before

    for thread in "a", "b":
        cost(thread)
    head = ThreadRow.FromString(fleet.worker.owner.tenant("ann").get(model.HEAD + "a") or b"")
    head.thread.length = 100_000
    rows = {model.event_key("a", each): b"" for each in range(4, 100_001)} | {
        model.HEAD + "a": head.SerializeToString()
    }
    fleet.worker.rows.apply(encode_record("ann", rows))
    assert cost("a") == cost("b")


def test_a_user_whose_threads_are_full_can_delete_one_and_go_on(fleet: Fleet) -> None:
    fleet.state_settings = replace(fleet.state_settings, user_bytes_max=2000)
    fleet.failover()
    post(fleet, text="x" * 2000)
    fleet.finish(result='"accepted turns may finish"')
    with pytest.raises(QueueFull, match="delete some"):
        post(fleet, "b")
    fleet.worker.owner.thread_deletion.start(fleet.worker.owner.tenant("ann"), "a")
    fleet.settle()
    post(fleet, "b")


def test_a_redriven_turn_adds_its_reply_without_repeating_its_draft(fleet: Fleet) -> None:
    turn = post(fleet)
    fleet.assigned[0].write(outputs=[JournalEntry(kind="output", value='"half"')])
    fleet.finish("REJECTED")
    fleet.on_task(Owner.redrive, turn)
    fleet.failover()
    fleet.assigned[0].write(outputs=[JournalEntry(kind="output", value='"whole"')])
    fleet.finish()
    events = transcript(fleet)
    assert [each.state for each in events if each.type == "end"] == ["failed", "succeeded"]
    replies = [each for each in events if each.type == "assistant"]
    assert [each.text for each in replies] == ["half", "whole"]
    assert replies[0].id != replies[1].id


def test_a_redriven_turn_of_a_deleted_thread_stays_out_of_a_new_one(fleet: Fleet) -> None:
    turn = post(fleet)
    fleet.finish("REJECTED")
    owner = fleet.worker.owner
    owner.thread_deletion.start(owner.tenant("ann"), "a")
    fleet.settle()
    post(fleet)
    fleet.finish(result='"new"')
    before = transcript(fleet)
    fleet.on_task(Owner.redrive, turn)
    fleet.finish(result='"old"')
    assert transcript(fleet) == before


@pytest.mark.parametrize("key", ["", "k"])
def test_deleting_a_thread_deletes_the_arguments_and_journals_of_its_turns(fleet: Fleet, key: str) -> None:
    """Their outcomes stay for their callers, also after a repeat. Another thread's turn is left alone."""

    def run(thread: str, text: str, key: str) -> str:
        options = {"idempotency_key": key, "kept_key": KeptKey()} if key else {}
        arguments = json.dumps({"message": text})
        turn = fleet.submit("work", user="ann", thread=thread, message={"text": text}, arguments=arguments, **options)
        if fleet.assigned:
            fleet.assigned[0].write(steps=[text.encode()] * 50, lines=[text.encode()])
            fleet.finish(result='"reply"')
        return turn

    def stored() -> bytes:
        tenant = fleet.worker.owner.tenant("ann")
        values = [tenant.get(each) for each in tenant.keys(JOURNAL_PREFIX, 100_000)]
        return b"".join(values)

    turns = [run("a", "secret" * (1 if number % 2 else 100), key and f"{key}{number}") for number in range(8)]
    other = run("b", "public", "")
    turns.append(fleet.submit("work", user="ann", thread="a", message={"text": "hi"}, arguments='{"m":"secret"}'))
    assert b"secret" in stored()

    fleet.worker.owner.thread_deletion.start(fleet.worker.owner.tenant("ann"), "a")
    fleet.settle()
    fleet.finish("CANCELLED")
    fleet.wait(1)
    fleet.failover()
    assert b"secret" not in stored()
    assert b"public" in stored()
    assert json.loads(fleet.task(other).arguments) == {"message": "public"}
    assert fleet.task(turns[0]).result == '"reply"'
    if key:
        assert run("a", "secret", "k1") == turns[1]
        assert b"secret" not in stored()
    fleet.sweep(DAY_S)
    assert b"reply" not in stored()


@pytest.mark.parametrize("rewind", [{"position": 3}, {"position": 1}, {"is_reset": True}])
def test_a_turn_that_the_user_has_withdrawn_is_not_redriven(fleet: Fleet, rewind: dict[str, int]) -> None:
    """Its message, or an earlier one, has been edited, or the thread has been reset."""
    post(fleet)
    fleet.finish("REJECTED")
    turn = post(fleet)
    fleet.finish("REJECTED")
    post(fleet, rewind=rewind)
    fleet.finish()
    before = transcript(fleet)
    with pytest.raises(Refused, match=f"did not redrive task {turn}, because an edit"):
        fleet.on_task(Owner.redrive, turn)
    fleet.settle()
    assert not fleet.assigned
    assert transcript(fleet) == before


def test_a_turn_before_an_edited_message_is_redriven(fleet: Fleet) -> None:
    """The edit has not replaced it."""
    turn = post(fleet)
    fleet.finish("REJECTED")
    post(fleet)
    fleet.finish()
    post(fleet, rewind={"position": 3})
    fleet.finish()
    fleet.on_task(Owner.redrive, turn)
    fleet.finish(result='"late"')
    assert [each.text for each in transcript(fleet) if each.type == "assistant"][-1] == "late"
