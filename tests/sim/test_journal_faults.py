"""Faults at every message between a task's queue record and its journal.

In every run the task ends, its state changes apply once if it succeeded and otherwise not at all, its result is the
committed one, no recorded step runs again, its output has no gap or duplicate, and its journal is collected at last.
"""

from __future__ import annotations

import random
from collections.abc import Iterable
from functools import cache

import pytest

from tests.sim.journal.sweeps import PAIRS, SEED, choose
from tests.sim.journal.world import DELAYS_S, PROCESS_EVENTS, Fault, Scenario, World
from worker_agent.tasks.owner.lifecycle import SUCCEEDED

SCENARIOS = {
    "turn": Scenario(),
    "retry": Scenario(fails_once=True),
    "last_attempt": Scenario(has_steps=False, attempts_max=1),
    "replay": Scenario(fails_once=True, attempts_max=1, is_keyed=True, is_replayed=True),
    "cancel": Scenario(first_event="cancel"),
    "short_waits": Scenario(wait_s=1),
    "long_waits": Scenario(wait_s=8),
    "requeue": Scenario(first_event="lose record", fails_once=True),
}
SAMPLED_RUNS = 20
each_scenario = pytest.mark.parametrize("scenario", SCENARIOS.values(), ids=list(SCENARIOS))


def play(scenario: Scenario, *faults: Fault) -> World:
    world = World(scenario, faults)
    try:
        world.play()
    except AssertionError as error:
        labels = [world.messages[fault.message : fault.message + 1] for fault in faults]
        error.add_note(f"play({scenario}, *{faults}) at {labels}")
        raise
    return world


def faults_at(messages: Iterable[int]) -> list[Fault]:
    events = ("", *PROCESS_EVENTS)
    return [Fault(message, fate, event) for message in messages for fate in DELAYS_S for event in events]


def all_faults(scenario: Scenario) -> list[Fault]:
    return faults_at(range(len(play(scenario).messages)))


@cache
def sweep() -> dict[Scenario, list[Fault]]:
    return choose({each: (play(each).messages, all_faults(each)) for each in SCENARIOS.values()})


def test_the_scenarios_contain_every_exchange() -> None:
    """Otherwise the sweeps would prove less than they claim."""
    seen = {label for scenario in SCENARIOS.values() for label in play(scenario).messages}
    for label in ("record", "open", "append", "commit", "report", "seal", "states", "collect", "requeue", "signal"):
        assert {label, f"{label} reply"} <= seen


@pytest.mark.parametrize("event", ["kill executor", "freeze executor"])
def test_a_last_attempt_that_dies_after_its_commit_has_succeeded(event: str) -> None:
    """The seal finds the outcome, so the task does not become a dead letter."""
    scenario = SCENARIOS["last_attempt"]
    world = play(scenario, Fault(play(scenario).messages.index("commit reply"), "lost", event))
    assert world.outcome
    assert (world.outcome.state, len(world.outcome.attempts)) == (SUCCEEDED, 1)


@pytest.mark.parametrize("event", ["crash executor", "crash executor and dispatcher", "reject executor"])
def test_a_holder_that_refuses_connections_does_not_cost_its_lease(event: str) -> None:
    """The second attempt is claimed within a second of virtual time, and the state changes apply once."""
    world = play(Scenario(first_event=event))
    assert world.outcome
    first, second = world.outcome.attempts
    assert world.outcome.state == SUCCEEDED
    assert second.started_unix_ms - first.started_unix_ms < 1000


def test_a_live_holder_that_was_found_dead_does_not_take_the_journal_back() -> None:
    """It still has its lease, and reads the journal only after its successor has written it."""
    scenario = Scenario(wait_s=8, is_keyed=True)
    world = play(scenario, Fault(play(scenario).messages.index("executor read"), "lost", "reject executor"))
    assert world.outcome
    assert world.outcome.state == SUCCEEDED
    assert not any("taken over" in each.error for each in world.outcome.attempts)


def test_a_task_that_is_rewound_after_its_commit_does_not_run_again() -> None:
    """Its record is back at the first attempt, which must look for a journal all the same."""
    scenario = Scenario(is_keyed=True)
    world = play(scenario, Fault(play(scenario).messages.index("report reply"), "on time", "rewind"))
    assert world.outcome
    assert (world.outcome.state, world.outcome.result) == (SUCCEEDED, "1")


def test_a_replay_that_a_restore_forgets_still_succeeds() -> None:
    """The record is a dead letter again, but the journal knows the replay."""
    scenario = SCENARIOS["replay"]
    world = play(scenario, Fault(play(scenario).messages.index("commit reply"), "on time", "forget replay"))
    assert world.outcome
    assert world.outcome.state == SUCCEEDED


def test_waking_takes_no_write_of_its_own_to_fence() -> None:
    """The end of the wait is the resumed attempt's first write."""
    world = play(SCENARIOS["long_waits"])
    assert world.outcome
    assert len(world.outcome.attempts) > 1
    assert "open" not in world.messages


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
@each_scenario
def test_pairs_of_faults(scenario: Scenario) -> None:
    """The second fault also meets the messages of the recovery from the first."""
    rng = random.Random(SEED)
    for first in rng.choices(all_faults(scenario), k=PAIRS // 10):
        later = faults_at(range(first.message + 1, len(play(scenario, first).messages)))
        for second in rng.sample(later, min(10, len(later))):
            play(scenario, first, second)
