"""The leader's reaction when many workers fall silent at once, or one does so again and again."""

import pytest

from coordinator.common.model import NodeState
from coordinator.common.model.slowness import REMEMBERED_S
from coordinator.core.control.damping import SLOWDOWN
from tests.sim.control.world import World
from tests.sim.seeds import tiered
from tests.sim.test_control_sim import CONFIG, short_moves, start_cluster  # noqa: F401 (a fixture)

SUSPECT_S = CONFIG.session.suspect_s


def is_damped(world: World) -> bool:
    return world.control is not None and any(
        "missed heartbeats at once" in str(each) for each in world.control.problems()
    )


@pytest.mark.parametrize("seed", range(3))
def test_a_shared_pause_moves_nothing_and_damping_ends(seed: int) -> None:
    """Half of the workers pause for longer than a lease. Balancing and fast failover resume afterwards."""
    world = start_cluster(seed, workers=12)
    shards, paused = world.state.shards, list(world.workers.values())[:6]
    for worker in paused:
        worker.pause()
    world.run(2)
    assert is_damped(world)
    world.add_worker("new", zone="z0").start()
    world.run(2.9)
    for worker in paused:
        worker.resume()
    world.run(1)
    assert world.state.shards == shards
    world.run_until(lambda: not is_damped(world) and "new" in world.state.shard_index, 30, "balancing resumes")
    paused[0].crash()
    world.run_until(lambda: world.state.nodes[paused[0].id].is_suspect, SUSPECT_S + 0.2, "the usual timeout applies")


@pytest.mark.parametrize("seed", range(3))
def test_a_lost_zone_still_fails_over(seed: int) -> None:
    """Damping delays the reaction to a real mass failure by a bounded time."""
    world = start_cluster(seed, workers=30)
    lost = {worker.id for worker in world.workers.values() if worker.zone == "z0"}
    for name in sorted(lost):
        world.workers[name].crash()
    world.run(SLOWDOWN * SUSPECT_S + 1)
    assert not lost & {shard.primary for shard in world.state.shards.values()}
    world.run_until(lambda: not is_damped(world), 30, "damping ends")
    assert all(world.state.nodes[name].state is NodeState.DOWN for name in lost)


@pytest.mark.parametrize("seed", tiered(20))
def test_the_cluster_recovers_when_pressure_ends(seed: int) -> None:
    """Random groups of workers stall, some until they are down, while leaders change."""
    world = start_cluster(seed, workers=12)
    for _ in range(3):
        paused = world.rng.sample(list(world.workers.values()), world.rng.randint(4, 12))
        for worker in paused:
            worker.pause()
        if world.rng.random() < 0.3:
            world.lead()
        world.run(world.rng.uniform(1, 25))
        for worker in paused:
            worker.resume()
        world.run(world.rng.uniform(0, 2))

    def has_recovered() -> bool:
        # The shards can be settled on the other workers before the last ones have reconnected.
        are_all_serving = all(node.is_serving for node in world.state.nodes.values())
        return are_all_serving and world.is_settled() and not is_damped(world)

    world.run_until(has_recovered, 90, "the cluster recovers")


@pytest.mark.parametrize("seed", tiered(3, default=1))
def test_a_worker_that_keeps_pausing_fails_over_once(seed: int) -> None:
    """Its timeout stays longer for as long as the pauses recur. That of the others does not change."""
    world = start_cluster(seed)
    slow, suspicions = world.workers["w1"], []
    for _ in range(10):
        slow.pause()
        world.run(1.8)
        suspicions.append(world.state.nodes["w1"].is_suspect)
        slow.resume()
        world.run(REMEMBERED_S / 6)
    assert suspicions == [True] + [False] * 9
    world.workers["w2"].crash()
    world.run_until(lambda: world.state.nodes["w2"].is_suspect, SUSPECT_S + 0.2, "the usual timeout applies")
    world.run(REMEMBERED_S)
    slow.crash()
    world.run_until(lambda: world.state.nodes["w1"].is_suspect, SUSPECT_S + 0.2, "the pauses are forgotten")
