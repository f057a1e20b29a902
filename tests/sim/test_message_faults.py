"""Faults at every message while a turn takes other tasks, gives them back, or is interrupted.

In every run each task ends, it is in the user's history once if its turn committed and otherwise not at all, its
caller gets the result and output of the turn that answered it, and all journals are collected at last.
"""

from __future__ import annotations

import random
from collections.abc import Iterable
from functools import cache

import pytest

from tests.sim.journal.messages import Conversation, MessageWorld
from tests.sim.journal.sweeps import PAIRS, SEED, choose
from tests.sim.journal.world import DELAYS_S, PROCESS_EVENTS, Fault

SCENARIOS = {
    "take": (Conversation(), ["ab", "c"]),
    "retry": (Conversation(fails_once=True, cancels="b"), ["ab", "c"]),
    "give_back": (Conversation(fails_once=True, attempts_max=1, is_replayed=True), ["bc", "a"]),
    "give_back_for_good": (Conversation(fails_once=True, attempts_max=1), ["bc"]),
    "cancel_taker": (Conversation(first_event="cancel"), ["bc"]),
    "cancel_message": (Conversation(first_event="cancel", cancels="b"), ["ab", "c"]),
    "wait": (Conversation(sleep_s=8), ["ab", "c"]),
    "interrupt": (Conversation(on_busy="interrupt"), ["abc"]),
}
SAMPLED_RUNS = 8
each_scenario = pytest.mark.parametrize("name", SCENARIOS)


def play(name: str, *faults: Fault) -> MessageWorld:
    world = MessageWorld(SCENARIOS[name][0], faults)
    try:
        world.play()
    except AssertionError as error:
        labels = [world.messages[fault.message : fault.message + 1] for fault in faults]
        error.add_note(f"play({name!r}, *{faults}) at {labels}")
        raise
    return world


def faults_at(messages: Iterable[int]) -> list[Fault]:
    events = ("", *PROCESS_EVENTS)
    return [Fault(message, fate, event) for message in messages for fate in DELAYS_S for event in events]


@cache
def sweep() -> dict[str, list[Fault]]:
    labels = {name: play(name).messages for name in SCENARIOS}
    return choose({name: (each, faults_at(range(len(each)))) for name, each in labels.items()})


@each_scenario
def test_a_sample_of_faults(name: str) -> None:
    """Without a fault the history is the expected one. The campaign runs every kind of fault."""
    world = play(name)
    assert ["".join(turn) for turn in world.history] == SCENARIOS[name][1]
    for fault in random.Random(1).sample(faults_at(range(len(world.messages))), SAMPLED_RUNS):
        play(name, fault)


def test_a_message_that_is_rewound_after_its_takers_commit_does_not_run() -> None:
    """Its record shows no sign of the take, but its journal does."""
    world = play("retry", Fault(play("retry").messages.index("commit reply"), "on time", "rewind"))
    assert world.history[0] == ["a", "b"]


@pytest.mark.campaign
@pytest.mark.timeout(1200)
@each_scenario
def test_every_kind_of_fault(name: str) -> None:
    for fault in sweep()[name]:
        play(name, fault)


@pytest.mark.campaign
@pytest.mark.timeout(1200)
@each_scenario
def test_pairs_of_faults(name: str) -> None:
    """The second fault also meets the messages of the recovery from the first."""
    rng = random.Random(SEED)
    for first in rng.choices(faults_at(range(len(play(name).messages))), k=PAIRS // 10):
        later = faults_at(range(first.message + 1, len(play(name, first).messages)))
        for second in rng.sample(later, min(10, len(later))):
            play(name, first, second)
