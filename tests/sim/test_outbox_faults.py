"""Faults at every message between a turn's commit, its outbox, its schedule and the queue.

In every run, the delayed child runs once and not early if the turn succeeded, and otherwise not at all. So does the
schedule, whose runs never overlap and end when it is deleted. At last, every row is collected.
"""

from __future__ import annotations

import random
from collections.abc import Iterable
from functools import cache

import pytest

from tests.sim.journal.outbox import TIMER_EVENTS, OutboxWorld
from tests.sim.journal.sweeps import PAIRS, SEED, choose
from tests.sim.journal.world import DELAYS_S, PROCESS_EVENTS, Fault, Scenario

SCENARIOS = {
    "turn": Scenario(),
    "retry": Scenario(fails_once=True),
    "failure": Scenario(fails_once=True, attempts_max=1),
}
SAMPLED_RUNS = 10
each_scenario = pytest.mark.parametrize("scenario", SCENARIOS.values(), ids=list(SCENARIOS))


def play(scenario: Scenario, *faults: Fault) -> OutboxWorld:
    world = OutboxWorld(scenario, faults)
    try:
        world.play()
    except AssertionError as error:
        labels = [world.messages[fault.message : fault.message + 1] for fault in faults]
        error.add_note(f"play({scenario}, *{faults}) at {labels}")
        raise
    return world


def faults_at(messages: Iterable[int]) -> list[Fault]:
    events = ("", *PROCESS_EVENTS, *TIMER_EVENTS)
    return [Fault(message, fate, event) for message in messages for fate in DELAYS_S for event in events]


def all_faults(scenario: Scenario) -> list[Fault]:
    return faults_at(range(len(play(scenario).messages)))


@cache
def sweep() -> dict[Scenario, list[Fault]]:
    return choose({each: (play(each).messages, all_faults(each)) for each in SCENARIOS.values()})


def test_the_scenario_contains_every_exchange() -> None:
    """Otherwise the sweeps would prove less than they claim."""
    seen = set(play(Scenario()).messages)
    for label in ("commit", "forward", "ack", "status", "fire", "poll"):
        assert {label, f"{label} reply"} <= seen


def test_the_primary_forwards_the_child_of_an_executor_that_died() -> None:
    """The commit is all that the executor has to achieve."""
    play(Scenario(), Fault(play(Scenario()).messages.index("commit reply"), "lost", "kill executor"))


def test_a_cancelled_turn_leaves_no_child() -> None:
    """The cancellation looks for a child that the journal names, but that was never committed."""
    play(Scenario(), Fault(play(Scenario()).messages.index("assign"), "late", "cancel"))


def test_a_late_submission_of_an_abandoned_run_does_not_start() -> None:
    """It arrives during a run of the new schedule, and finds its journal sealed."""
    play(Scenario(), Fault(play(Scenario()).messages.index("fire"), "late", "delete and create"))


@each_scenario
def test_a_sample_of_faults(scenario: Scenario) -> None:
    """The campaign runs every kind."""
    for fault in random.Random(1).sample(all_faults(scenario), SAMPLED_RUNS):
        play(scenario, fault)


@pytest.mark.campaign
@pytest.mark.timeout(1200)
@each_scenario
def test_every_kind_of_fault(scenario: Scenario) -> None:
    for fault in sweep()[scenario]:
        play(scenario, fault)


@pytest.mark.campaign
@pytest.mark.timeout(1200)
def test_pairs_of_faults() -> None:
    """The second fault also meets the messages of the recovery from the first."""
    rng, scenario = random.Random(SEED), Scenario()
    for first in rng.choices(all_faults(scenario), k=PAIRS // 10):
        later = faults_at(range(first.message + 1, len(play(scenario, first).messages)))
        for second in rng.sample(later, min(10, len(later))):
            play(scenario, first, second)
