"""Interrupt a move of a shard's primary from A to B at each of its messages and commits.

interrupted_move.py has the world, with real masters and replicas, and defines a step. There is one generated case for
each step of an uninterrupted move and each victim: A, B or the leader. `KINDS` lists the kinds of steps, and a test
checks that it is complete. After each case the move has finished or been rolled back, the cluster has recovered,
replicas and masters agree, and every acknowledged write is present, once and in order.

Other kinds of moves use a subset of these steps, with different commits. They get a crash at the first step of each
kind. A drain has the same steps as a primary's move, and gets every victim at every commit.

To run every pair of crashes at every step, and every crash at every step of the other moves:
`tools/test -m campaign tests/sim/test_interrupted_moves.py`.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import cache
from itertools import cycle, islice, product

import pytest

from coordinator.common.model import MovePhase
from tests.sim.interrupted_move import Cut, Shape, play

AWAY_S = (0.3, 3.0)
"""Downtime of a victim: too short to be suspected, and long enough to be declared down."""
VICTIMS = ("A", "B", "leader")
OTHER_VICTIMS = {
    Shape.SECONDARY: ("A", "B", "R", "leader"),
    Shape.REPAIR: VICTIMS,
    Shape.TRANSFER: VICTIMS,
    Shape.DRAIN: VICTIMS,
}
PAIRS = (("A", "B"), ("A", "leader"), ("B", "leader"))
CUTOVER_S_MAX = 0.01
SEEDS_LOOKED_AT = 50

KINDS = {
    "commit copying",
    "leader to A: assignment",
    "leader to R: assignment",
    "leader to B: assignment",
    "A to leader: report ACCEPTED",
    "R to leader: report ACCEPTED",
    "B to leader: report ACCEPTED",
    "A to B: probe",
    "B to A: position",
    "A to B: copy_chunk",
    "B to A: copy_acknowledge",
    "A to B: append",
    "B to A: acknowledge",
    "A to leader: report SERVING",
    "A to leader: report SERVING with B",
    "commit handoff",
    "A to R: append",
    "R to A: acknowledge",
    "A to B: handoff",
    "B to A: handoff_acknowledge",
    "B to leader: report SERVING",
    "A to leader: report HANDED_OFF with B",
    "B to A: append",
    "A to B: acknowledge",
    "B to R: append",
    "R to B: acknowledge",
    "commit done",
}
COMMITS = {
    Shape.SECONDARY: ["commit copying", "commit removing", "commit done"],
    Shape.REPAIR: ["commit copying", "commit done"],
    Shape.TRANSFER: ["commit handoff", "commit done"],
    Shape.DRAIN: ["commit copying", "commit handoff", "commit done"],
}
"""The commits of the other kinds of moves."""


@cache
def table_seed() -> int:
    """Return the first seed whose move has every kind of step. Some steps occur only with concurrent activity."""
    return next(seed for seed in range(1, SEEDS_LOOKED_AT) if set(play(seed).steps) == KINDS)


@cache
def undisturbed(shape: Shape = Shape.PRIMARY) -> tuple[str, ...]:
    """Return the steps of an uninterrupted move."""
    return tuple(play(table_seed(), shape=shape).steps)


def other_cuts(*, is_whole: bool) -> Iterator[tuple[Shape, Cut]]:
    """Yield every crash at every step of the other moves if `is_whole`, else a sample that rotates the victims."""
    for shape, victims in OTHER_VICTIMS.items():
        steps = undisturbed(shape)
        turns = cycle(product(AWAY_S, victims))
        for number, name in enumerate(steps):
            if is_whole:
                yield from ((shape, Cut(number, (victim,), away_s)) for away_s, victim in product(AWAY_S, victims))
            elif name.startswith("commit") if shape is Shape.DRAIN else steps.index(name) == number:
                cases = len(victims) if shape is Shape.DRAIN else 1
                yield from ((shape, Cut(number, (victim,), away_s)) for away_s, victim in islice(turns, cases))


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    """Generate one case for each step."""
    if "number" in metafunc.fixturenames:
        ids = [f"{number:02}, {name}" for number, name in enumerate(undisturbed())]
        # The default tier takes every third step.
        numbers = [pytest.param(number, marks=[pytest.mark.full] if number % 3 else []) for number in range(len(ids))]
        metafunc.parametrize("number", numbers, ids=ids)
    if "cut" in metafunc.fixturenames:
        is_whole = any(mark.name == "campaign" for mark in metafunc.definition.iter_markers())
        cuts = list(other_cuts(is_whole=is_whole))
        ids = [
            f"{shape.value}, {cut.number:02}, {undisturbed(shape)[cut.number]}, {cut.victims[0]} for {cut.away_s:g} s"
            for shape, cut in cuts
        ]
        metafunc.parametrize(("shape", "cut"), cuts, ids=ids)


def test_step_table_lists_every_step_of_a_move() -> None:
    """`KINDS` lists every message and commit of a move, and the same seed reproduces them."""
    assert set(undisturbed()) == KINDS
    world = play(table_seed())
    assert tuple(world.steps) == undisturbed()
    assert world.move is not None
    assert world.move.phase is MovePhase.DONE


@pytest.mark.campaign
@pytest.mark.parametrize("victim", VICTIMS)
def test_move_survives_a_crash_at_each_step(number: int, victim: str) -> None:
    """Whichever node crashes at a step, the move finishes or rolls back, the cluster recovers, and nothing is lost."""
    place = number + VICTIMS.index(victim)
    play(table_seed(), Cut(number, (victim,), AWAY_S[place % 2]))


def test_a_move_is_aborted_at_every_step(number: int) -> None:
    """An abort rolls the move back before its cutover is committed, and has no effect afterwards."""
    world = play(table_seed(), Cut(number, (), 0.0))
    assert world.move is not None
    # Once B's report is in flight, the cutover may commit before the abort at any step.
    is_open = "B to leader: report SERVING" in undisturbed()[:number]
    has_cut_over = "commit done" in (world.steps if is_open else undisturbed()[: number + 1])
    assert world.move.phase is MovePhase.DONE if has_cut_over else "the operator wants it" in world.move.outcome


@pytest.mark.campaign
@pytest.mark.parametrize("away_s", AWAY_S)
@pytest.mark.parametrize("victims", PAIRS, ids=" and ".join)
def test_move_survives_two_simultaneous_crashes(number: int, victims: tuple[str, ...], away_s: float) -> None:
    """Two simultaneous crashes lose nothing either."""
    play(table_seed(), Cut(number, victims, away_s))


@pytest.mark.parametrize("shape", COMMITS)
def test_other_move_kinds_use_the_same_steps(shape: Shape) -> None:
    """The other moves use the steps in `KINDS`. Only the removal of a secondary needs an extra commit."""
    steps = undisturbed(shape)
    # R may hear from B in the next epoch before it gets A's last heartbeat, and A's probe may overtake B's start.
    assert set(steps) <= KINDS | {"commit removing", "R to A: refuse", "B to A: refuse"}
    assert [name for name in steps if name.startswith("commit")] == COMMITS[shape]


@pytest.mark.campaign
def test_other_move_kinds_survive_a_crash(shape: Shape, cut: Cut) -> None:
    """A secondary's move, a repair, a transfer and a drain also survive a crash. A drain always empties A."""
    play(table_seed(), cut, shape)


@pytest.mark.campaign
def test_other_move_kinds_survive_a_crash_at_every_step(shape: Shape, cut: Cut) -> None:
    """The other moves survive every victim at every step, with short and long downtime."""
    play(table_seed(), cut, shape)


@pytest.mark.parametrize("seed", range(1, 9))
def test_cutover_waits_for_no_commit_or_timer(seed: int) -> None:
    """The gap between A stopping and B serving lasts only a few messages. It waits for no commit or timer."""
    assert play(seed).paused_s < CUTOVER_S_MAX
