"""A task's frames and its dispatcher's work do not grow with the fleet, and no slot stays idle for that."""

from __future__ import annotations

import cProfile
from contextlib import nullcontext
from functools import cache
from statistics import fmean
from typing import NamedTuple

import pytest

from tools.benchmarks.dispatch.benchmark import POOL_STATES
from tools.benchmarks.dispatch.simulation import CAPACITY_PER_S, POOL, Simulation
from worker_agent.tasks.dispatcher.demand import RENEW_S

TASKS = 200
MIXED = "fixed, full of less urgent tasks"


class Cost(NamedTuple):
    """Of one task."""

    frames: float
    """Without heartbeats, which depend on how long it runs."""
    calls: float


@cache
def cost_of(state: str, *, dispatchers: int, instances: int) -> Cost:
    # Chance decides whether a queue forms in a pool that is just full, and that triples the frames of a run.
    seeds = range(10) if state == "fixed, just full" else [1]
    costs = [cost_in_run(state, dispatchers=dispatchers, instances=instances, seed=seed) for seed in seeds]
    return Cost(frames=fmean(each.frames for each in costs), calls=fmean(each.calls for each in costs))


def cost_in_run(state: str, *, dispatchers: int, instances: int, seed: int) -> Cost:
    scenario = POOL_STATES[state]
    world = Simulation(
        dispatchers=dispatchers, instances=instances, is_elastic=scenario.is_elastic, meter=nullcontext()
    )
    world.rng.seed(seed)
    scenario.prepare(world)
    profile = cProfile.Profile()
    world.meter = profile
    counts = world.run(max(2, TASKS / (max(0.5, scenario.load) * CAPACITY_PER_S * instances)), load=scenario.load)
    tasks = len(counts.waits_s)
    return Cost(frames=counts.frames / tasks, calls=sum(each.callcount for each in profile.getstats()) / tasks)


@pytest.mark.full
@pytest.mark.parametrize("state", [each for each in POOL_STATES if each != MIXED])
def test_five_times_the_instances_add_nothing_to_a_task(state: str) -> None:
    small = cost_of(state, dispatchers=3, instances=20)
    large = cost_of(state, dispatchers=3, instances=100)
    assert large.frames < 1.3 * small.frames
    assert large.calls < 1.3 * small.calls


@pytest.mark.parametrize(
    "state", ["elastic, nearly idle", "elastic, half busy", pytest.param("elastic, full", marks=pytest.mark.full)]
)
def test_four_times_the_dispatchers_add_little_to_a_task(state: str) -> None:
    few = cost_of(state, dispatchers=3, instances=20)
    many = cost_of(state, dispatchers=12, instances=20)
    assert many.frames < few.frames + 1.5
    assert many.calls < 1.4 * few.calls


@pytest.mark.full
@pytest.mark.parametrize("state", ["fixed, nearly idle", "fixed, half busy", "fixed, just full", "fixed, full"])
def test_scarce_slots_cost_under_two_frames_for_each_dispatcher(state: str) -> None:
    """Each one that competes for them must renew its demand, and hear whether any are left."""
    few = cost_of(state, dispatchers=3, instances=20)
    many = cost_of(state, dispatchers=12, instances=20)
    assert many.frames < few.frames + 2 * (12 - 3)


@pytest.mark.full
def test_a_slot_passes_each_outdated_demand_about_once() -> None:
    """Urgent tasks come and go above a backlog. The dispatchers bound what that costs, and the instances do not."""
    assert cost_of(MIXED, dispatchers=3, instances=100).frames < 6 + 5 * 3


@pytest.mark.parametrize("is_elastic", [False, True])
def test_an_idle_link_carries_nothing(is_elastic: bool) -> None:
    """That also holds after a backlog, and each dispatcher then knows that the instances are idle."""
    world = Simulation(dispatchers=3, instances=4, is_elastic=is_elastic, meter=nullcontext())
    world.run(3, load=4)
    world.run(90)
    counts = world.run(30)
    assert counts.frames + counts.heartbeat_frames == 0
    assert not any(offer.load.busy for worker in world.workers for offer in worker.pool.routing.offers.values())


@pytest.mark.parametrize("state", ["fixed, just full", "fixed, full", MIXED])
def test_no_slot_stays_idle_while_a_task_waits(state: str) -> None:
    """A few round trips may pass, but no check or renewal is needed."""
    scenario = POOL_STATES[state]
    world = Simulation(dispatchers=4, instances=6, is_elastic=False, meter=nullcontext())
    scenario.prepare(world)
    step_s = 0.002
    wasted_s = dict.fromkeys(world.instances, 0.0)

    def check() -> None:
        for instance in world.instances:
            slots = instance.holder.pools[POOL]
            is_wasted = bool(world.submitted_s) and slots.busy < slots.slots
            wasted_s[instance] = wasted_s[instance] + step_s if is_wasted else 0
        assert max(wasted_s.values()) < RENEW_S / 10
        world.after(step_s, check)

    check()
    world.run(20, load=scenario.load)
