"""An erasure at every message of a task, and faults at every message of the erasure and after it.

In every run, nothing from before is written once the user's rows are erased, no old record remains, and a new task with
the old one's id succeeds on empty state.
"""

from __future__ import annotations

import random
from collections.abc import Iterable

import pytest

from tests.sim.journal.erasure import ERASE_EVENTS, ErasureWorld, MessageErasureWorld, OutboxErasureWorld
from tests.sim.journal.messages import Conversation
from tests.sim.journal.world import DELAYS_S, PROCESS_EVENTS, Fault, Scenario

Case = tuple[type[ErasureWorld], Scenario]

CASES: dict[str, Case] = {
    "turn": (ErasureWorld, Scenario()),
    "no steps": (ErasureWorld, Scenario(has_steps=False)),
    "same key": (ErasureWorld, Scenario(is_keyed=True)),
    "wait": (ErasureWorld, Scenario(wait_s=20)),
    "dead letter": (ErasureWorld, Scenario(fails_once=True, attempts_max=1)),
    "retry": (ErasureWorld, Scenario(fails_once=True)),
    "outbox": (OutboxErasureWorld, Scenario()),
    "taken message": (MessageErasureWorld, Conversation(sleep_s=8)),
}
SAMPLED_RUNS = 2
PAIRS = 300
each_case = pytest.mark.parametrize("case", CASES.values(), ids=list(CASES))


def play(case: Case, *faults: Fault) -> ErasureWorld:
    world = case[0](case[1], faults)
    try:
        world.play()
    except AssertionError as error:
        labels = [world.messages[fault.message : fault.message + 1] for fault in faults]
        error.add_note(f"play({case}, *{faults}) at {labels}")
        raise
    return world


def faults_at(messages: Iterable[int], events: Iterable[str]) -> list[Fault]:
    return [Fault(message, fate, event) for message in messages for fate in DELAYS_S for event in events]


def erasures(case: Case) -> list[Fault]:
    return faults_at(range(play(case).messages.index("erase rows")), ERASE_EVENTS)


def play_pairs(case: Case, count: int) -> None:
    rng = random.Random(1)
    events = ("", *(each for each in PROCESS_EVENTS if each != "cancel"))
    for first in rng.choices(erasures(case), k=count):
        later = faults_at(range(first.message + 1, len(play(case, first).messages)), events)
        play(case, first, *rng.sample(later, min(1, len(later))))


@pytest.mark.parametrize(("name", "label"), [("turn", "append"), ("no steps", "commit")])
def test_a_write_that_arrives_after_the_erasure_is_refused(name: str, label: str) -> None:
    """A first write expects no journal, and finds none."""
    case = CASES[name]
    play(case, Fault(play(case).messages.index(label), "late", "erase"))


def test_an_instance_still_holds_the_old_attempt_of_a_reused_id() -> None:
    """It has not seen the ack of its result, and the new task has the same attempt number."""
    case = CASES["same key"]
    messages = play(case).messages
    last_reply = max(at for at in range(messages.index("erase rows")) if messages[at] == "report reply")
    play(case, Fault(last_reply, "very late", "erase"))


@each_case
def test_a_sample_of_faults(case: Case) -> None:
    """The campaign runs many more."""
    play_pairs(case, SAMPLED_RUNS)


@pytest.mark.campaign
@pytest.mark.timeout(1200)
@each_case
def test_an_erasure_at_every_message(case: Case) -> None:
    """The message has each fate."""
    for fault in erasures(case):
        play(case, fault)


@pytest.mark.campaign
@pytest.mark.timeout(1200)
@each_case
def test_a_fault_during_or_after_an_erasure(case: Case) -> None:
    """The erasure is repeated if the fault interrupts it."""
    play_pairs(case, PAIRS)
