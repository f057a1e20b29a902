"""Run the owners of tasks and the slot protocol through failovers, moves, splits, merges, freezes and lost messages.

tasks/oracle.py has the invariants.

    SIM_SEED=4711 tools/test tests/sim/test_task_faults.py -k test_seed    reproduce one seed
    tools/test --tests -m campaign tests/sim/test_task_faults.py           all seeds, and SIM_SEEDS more
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from functools import partial

import pytest

from coordinator.api.v1.catalog_pb2 import TASK_PRIORITY_P0 as P0
from coordinator.api.v1.catalog_pb2 import TASK_PRIORITY_P2 as P2
from coordinator.api.v1.catalog_pb2 import TASK_PRIORITY_P6 as P6
from coordinator.common.model.keys import key_hash
from coordinator.fleet.tasks.model import task_hash
from tests.sim.seeds import SeedFailed, assert_decides_everything, digest, of_the_suite, reproduce, run_campaign
from tests.sim.tasks.instance import Handler, Instance
from tests.sim.tasks.scripts import ERASED, POOL, USERS, Script
from tests.sim.tasks.world import BUSY_S, World
from worker_agent.tasks.executor.owners.holder import Held
from worker_agent.tasks.owner.node import STALLED_S

LOG_LINES_SHOWN = 40
SLOTS = 6
"""Of both instances."""


class AimedAtHandler(Handler):
    """Aims faults at the moment between a handler's start and the commit that records it."""

    def __init__(self, instance: Instance, held: Held) -> None:
        world = instance.world
        task_id = held.assignment.task_id
        if world.oracle.tasks[task_id].row.candidates and world.now_s < BUSY_S and world.rng.random() < 0.15:
            world.after(0, partial(world._fault, task_hash(task_id)))
        super().__init__(instance, held)


class QuickBacklog(World):
    """Bursts of quick tasks for two slots, so that the faults hit tasks which are claimed ahead."""

    handler_type = AimedAtHandler

    def __init__(self, seed: int) -> None:
        super().__init__(seed, slots=1)

    def add_callers(self) -> None:
        rng = self.rng
        for _ in range(4):
            at_s = rng.uniform(0, BUSY_S - 2)
            users = rng.sample((*USERS, ""), 2)
            for _ in range(30):
                script = self.scripts.add("work", rng.choice(users), ("step", 0.01), is_cancelled=rng.random() < 0.1)
                script.is_fragile = script.user == ERASED
                self.at(at_s, partial(self.start, self._use, script))


def run_seed(seed: int, kind: type[World] = World) -> World:
    world = kind(seed)
    try:
        with world.running():
            world.play()
    except Exception as error:
        lines = [f"seed {seed} at {world.now_s:.4f} s: {error!r}", *world.log[-LOG_LINES_SHOWN:]]
        raise SeedFailed("\n".join([*lines, reproduce(seed, "tests/sim/test_task_faults.py")])) from error
    return world


def fingerprint(seed: int) -> str:
    return digest(run_seed(seed).log)


def test_a_clock_that_goes_back_does_not_redrive_a_failed_child() -> None:
    run_seed(84)


@pytest.mark.parametrize("seed", of_the_suite())
def test_seed(seed: int) -> None:
    """Under random faults every task ends once, with exactly its changes, steps, signals, children and output."""
    run_seed(seed)


@pytest.mark.parametrize("seed", of_the_suite(100))
def test_seed_of_a_quick_backlog(seed: int) -> None:
    """The same holds for tasks that start with a claim ahead."""
    run_seed(seed, QuickBacklog)


@pytest.mark.campaign
@pytest.mark.timeout(3600)
def test_campaign(capsys: pytest.CaptureFixture[str]) -> None:
    """Further seeds pass too."""
    run_campaign(run_seed, 500, capsys)


@pytest.mark.full
def test_simulation_is_deterministic() -> None:
    """A seed runs identically in two processes with different hash seeds."""
    assert_decides_everything(1, fingerprint)


# Slots


@pytest.fixture
def world() -> Iterator[World]:
    with World(0, outputs_per_step=1).running() as made:
        made.run_for(0.1)
        yield made


def users_of(world: World, worker: str, count: int = 1) -> list[str]:
    return [name for name in map("u{}".format, range(200)) if world.worker_at(key_hash(name)).id == worker][:count]


def submit(world: World, user: str, count: int = 1, priority: int = P2, step_s: float = 1) -> list[Script]:
    """Submit tasks whose lengths differ, so that slots come free one at a time."""
    lengths_s = [step_s * world.rng.uniform(0.5, 1.5) for _ in range(count)]
    scripts = [world.scripts.add("work", user, ("step", each), priority=priority) for each in lengths_s]
    for script in scripts:
        world.start(world.submit, script)
    return scripts


def busy_share(world: World, duration_s: float) -> float:
    """Run for a time, and return the mean share of the slots that were in use."""
    samples = []
    for _ in range(round(duration_s / 0.02)):
        world.run_for(0.02)
        samples.append(sum(each.holder.pools[POOL].busy for each in world.instances.values()))
    return sum(samples) / len(samples) / SLOTS


def test_an_urgent_task_gets_the_next_free_slot(world: World) -> None:
    """With a full pool and a backlog of P6 on every worker, only a slot that was already given away goes elsewhere."""
    for worker in world.workers:
        submit(world, users_of(world, worker)[0], count=30, priority=P6)
    for worker in [*world.workers] * 2:
        world.run_for(1.5)
        (urgent,) = submit(world, users_of(world, worker, 2)[1], priority=P0)
        world.run_for(0.03)  # For its demand to reach the instances, and for earlier grants to be used.
        started = len(world.starts)
        world.run_for(1.6)
        assert urgent in world.starts[: started + 1]


@pytest.mark.parametrize("worker", ["w0", "w1"])
def test_users_with_one_task_are_served_beside_one_with_a_thousand(world: World, worker: str) -> None:
    """Ten users share the slots evenly with the large one, whether or not they have the same owner."""
    large, *_ = users_of(world, "w0")
    submit(world, large, count=1000)
    world.run_for(1)
    small = [script for user in users_of(world, worker, 11)[1:] for script in submit(world, user)]
    world.run_for(0.03)
    started = len(world.starts)
    world.run_for(5)
    assert all(script in world.starts[: started + 20] for script in small)
    assert large in {each.user for each in world.starts[started : started + 20]}


def test_slots_are_divided_by_users_and_not_by_workers(world: World) -> None:
    """A user who is alone on a worker gets about as many slots as each of five on another."""
    alone, *_ = users = [*users_of(world, "w0"), *users_of(world, "w1", 5)]
    for user in users:
        submit(world, user, count=80, step_s=0.3)
    world.run_for(12)
    starts = Counter(each.user for each in world.starts)
    assert 0.6 < starts[alone] * len(users) / starts.total() < 1.5


@pytest.mark.parametrize("fault", ["none", "frozen worker", "stalled shard"])
def test_no_slot_stays_idle_while_a_task_is_ready(world: World, fault: str) -> None:
    """A dispatcher that cannot use the slots for its more urgent tasks soon stops keeping them."""
    submit(world, users_of(world, "w0")[0], count=100)
    submit(world, users_of(world, "w1")[0], count=100, priority=P0)
    world.run_for(1)
    if fault == "frozen worker":
        world.workers["w1"].frozen_until_s = 100
    elif fault == "stalled shard":
        world.shards[1].stalled_until_s = 100
    world.run_for(world.config.tasks.lease_s + STALLED_S + 0.5)  # Its running tasks keep their slots for a lease.
    assert busy_share(world, 5) > 0.95


def test_long_tasks_leave_slots_for_users_who_have_nothing_running() -> None:
    """Two users' backlogs keep four fifths busy, and anybody else starts at once."""
    with World(0, slots=10, outputs_per_step=1).running() as world:
        world.run_for(0.1)
        for worker in ("w0", "w1"):
            submit(world, users_of(world, worker)[0], count=60, step_s=4)
        for worker in [*world.workers] * 3:
            world.run_for(1)
            assert 15 <= sum(each.holder.pools[POOL].busy for each in world.instances.values()) <= 18
            (newcomer,) = submit(world, users_of(world, worker, 2)[1], step_s=0.1)
            world.run_for(0.05)
            assert newcomer in world.starts


def test_reserved_slots_are_kept_for_urgent_tasks() -> None:
    """The backlogs of all workers together leave the reserved slots free, and P0 tasks start in them at once."""
    with World(0, reserved_slots=2).running() as world:
        for worker in world.workers:
            submit(world, users_of(world, worker)[0], count=20)
        assert 0.6 < busy_share(world, 5) <= (SLOTS - 2) / SLOTS
        urgent = submit(world, users_of(world, "w2")[0], count=2, priority=P0)
        world.run_for(0.05)
        assert all(script in world.starts for script in urgent)
