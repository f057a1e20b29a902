"""A move of a shard's primary from A to B, interrupted once at every message and every commit that it consists of.

interrupted_move.py has the world, with real masters and real replicas, and says what a step is. The cases are
generated: one for each step of an undisturbed move, in order, and for each of A, B and the leader. Which kinds of steps
there are is written down below, and held to be complete. After each case the move has ended, or was rolled back, the
cluster is whole again, replicas and masters are equal, and what was acknowledged is there, once and in order.

Other moves consist of some of these steps, with other commits between them. They have a table of their own: a crash at
the first step of each kind; and of a drain, whose steps are a primary's, each crash at each commit.

Every pair of crashes at every step, and every crash at every step of the other moves:
`tools/test -m campaign tests/sim/test_interrupted_moves.py`.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import cache
from itertools import cycle, islice, product

import pytest

from coordinator.model import MovePhase
from tests.sim.interrupted_move import Cut, Shape, play

AWAY_S = (0.3, 3.0)
"""How long who crashes is away: shorter than it takes to be suspected, and longer than it takes to be given up."""
VICTIMS = ("A", "B", "leader")
OTHER_VICTIMS = {
    Shape.BACKUP: ("A", "B", "R", "leader"),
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
    Shape.BACKUP: ["commit copying", "commit removing", "commit done"],
    Shape.REPAIR: ["commit copying", "commit done"],
    Shape.TRANSFER: ["commit handoff", "commit done"],
    Shape.DRAIN: ["commit copying", "commit handoff", "commit done"],
}
"""Of the other moves."""


@cache
def table_seed() -> int:
    """The seed of the table: the first whose move has every kind of step; some come only with what others do."""
    return next(seed for seed in range(1, SEEDS_LOOKED_AT) if set(play(seed).steps) == KINDS)


@cache
def undisturbed(shape: Shape = Shape.PRIMARY) -> tuple[str, ...]:
    """The steps of a move that nothing happens to."""
    return tuple(play(table_seed(), shape=shape).steps)


def other_cuts(*, is_whole: bool) -> Iterator[tuple[Shape, Cut]]:
    """Every crash at every step of the other moves; or those of the table, with victims and times in turn."""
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
    """One case for each step."""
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


def test_the_table_has_every_step() -> None:
    """What a move consists of is what the table says, each message and commit, and the same seed plays it again."""
    assert set(undisturbed()) == KINDS
    world = play(table_seed())
    assert tuple(world.steps) == undisturbed()
    assert world.move is not None
    assert world.move.phase is MovePhase.DONE


@pytest.mark.parametrize("victim", VICTIMS)
def test_a_step_is_cut(number: int, victim: str) -> None:
    """Whoever crashes when a step is cut: the move ends or is rolled back, all is whole again, and nothing is lost."""
    place = number + VICTIMS.index(victim)
    play(table_seed(), Cut(number, (victim,), AWAY_S[place % 2]))


def test_a_move_is_aborted_at_every_step(number: int) -> None:
    """Whenever an operator asks: before its cutover is committed the move is rolled back, later it has ended."""
    world = play(table_seed(), Cut(number, (), 0.0))
    assert world.move is not None
    # Once B's word is on its way the cutover may be committed first, whatever else is said at that moment.
    is_open = "B to leader: report SERVING" in undisturbed()[:number]
    has_cut_over = "commit done" in (world.steps if is_open else undisturbed()[: number + 1])
    assert world.move.phase is MovePhase.DONE if has_cut_over else "the operator wants it" in world.move.outcome


@pytest.mark.campaign
@pytest.mark.parametrize("away_s", AWAY_S)
@pytest.mark.parametrize("victims", PAIRS, ids=" and ".join)
def test_two_crash_when_a_step_is_cut(number: int, victims: tuple[str, ...], away_s: float) -> None:
    """Any two of them at once lose nothing either."""
    play(table_seed(), Cut(number, victims, away_s))


@pytest.mark.parametrize("shape", COMMITS)
def test_other_moves_have_no_other_steps(shape: Shape) -> None:
    """What the other moves consist of is in the table too; only a backup's removal needs a commit of its own."""
    steps = undisturbed(shape)
    # R may hear B, in the next epoch, before A's last heartbeat.
    assert set(steps) <= KINDS | {"commit removing", "R to A: refuse"}
    assert [name for name in steps if name.startswith("commit")] == COMMITS[shape]


def test_another_move_is_cut(shape: Shape, cut: Cut) -> None:
    """The same holds for a backup's move, a repair, a transfer and a drain, after which A is empty in any case."""
    play(table_seed(), cut, shape)


@pytest.mark.campaign
def test_another_move_is_cut_at_every_step(shape: Shape, cut: Cut) -> None:
    """The same at every step, with every victim, away for a short and for a long time."""
    play(table_seed(), cut, shape)


@pytest.mark.parametrize("seed", range(1, 9))
def test_a_cutover_takes_no_longer_than_its_messages(seed: int) -> None:
    """From the moment when A stops to the moment when B serves pass a few messages: no commit, and no timer."""
    assert play(seed).paused_s < CUTOVER_S_MAX
