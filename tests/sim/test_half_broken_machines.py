"""The leader's reaction to a worker with a slow disk or link, and to one that keeps dropping out."""

from __future__ import annotations

from dataclasses import replace

import pytest

from coordinator.common.config.sections.cron import CronSettings
from coordinator.common.model import Monotonic
from coordinator.core.control.interface import Applied, Tokens
from coordinator.core.control.shards.reports import Reports
from coordinator.core.control.slow.controller import SlowWorkerControl
from tests.sim.control.world import World
from tests.sim.test_control_sim import CONFIG, short_moves, start_cluster  # noqa: F401 (a fixture)

SUSPECT_S = CONFIG.session.suspect_s
QUARANTINE_S = 600


def probed_cluster(workers: int = 3, replicas: int = 3) -> World:
    """Return a cluster whose workers report fast disks and links."""
    world = start_cluster(0, workers=workers, replicas=replicas)
    for name, worker in world.workers.items():
        worker.metrics.sync_ms = 2
        set_links(world, name, 1)
    world.run(1)
    return world


def set_links(world: World, name: str, trip_ms: float, peers: tuple[str, ...] = ()) -> None:
    """Make both ends report this round trip time for a worker's links, by default all of them."""
    for peer in peers or set(world.workers) - {name}:
        world.workers[name].metrics.round_trips_ms[world.state.nodes[peer].grpc_address] = trip_ms
        world.workers[peer].metrics.round_trips_ms[world.state.nodes[name].grpc_address] = trip_ms


def marked(world: World) -> list[str]:
    return sorted(node.id for node in world.state.nodes.values() if node.is_slow)


def held(world: World, name: str) -> int:
    return sum(name in shard.in_sync for shard in world.state.shards.values())


def warnings(world: World) -> str:
    assert world.control is not None
    return "\n".join(map(str, world.control.problems()))


def take_out(world: World, name: str) -> None:
    world.workers[name].metrics.sync_ms = 500
    world.run_until(lambda: marked(world) == [name] and not held(world, name), 30, f"{name} is out")


def test_a_slow_disk_stays_out_across_leaders_until_its_probes_are_fast() -> None:
    """Its primaries are shared among the others, and every shard keeps two copies throughout."""
    world = probed_cluster()
    world.copies_min = 2
    take_out(world, "w1")
    assert world.state.nodes["w1"].slow_reason == "its disk takes 500 ms to sync, and the others' 2 ms"
    assert sum(shard.primary == "w2" for shard in world.state.shards.values()) in range(9, 16)
    world.lead()
    world.run(40)
    assert not held(world, "w1")
    world.workers["w1"].metrics.sync_ms = 2
    world.run_until(lambda: held(world, "w1") == 24, 15, "w1 is back")


def test_a_new_leader_keeps_checking_a_worker_that_is_out() -> None:
    """Its first event arrives before its first timer, and no slow probe will wake it."""
    world = probed_cluster()
    take_out(world, "w1")
    control = SlowWorkerControl(
        world.state,
        Tokens(),
        slow_replica_s=0.1,
        reports=Reports(),
        responsive=lambda now: frozenset(world.workers),
        metrics_of=lambda name: None,
    )
    reaction = control.on_event(Monotonic(world.now), world.wall, Applied(world.state, changes=()))
    assert reaction.next_wake is not None


def test_a_disk_that_is_slow_only_under_load_stays_out_longer_each_time() -> None:
    """Its probes are fast as soon as it is out."""
    world = probed_cluster()
    for out_s in (15, 30, 60):
        take_out(world, "w1")
        world.workers["w1"].metrics.sync_ms = 2
        world.run(out_s - 2)
        assert marked(world) == ["w1"]
        world.run_until(lambda: held(world, "w1") == 24, 15, "w1 is back")


@pytest.mark.parametrize(("peers", "expected"), [(("w1", "w2"), "w3"), (("w2",), "w2")])
def test_a_slow_link_takes_out_one_of_its_ends(peers: tuple[str, ...], expected: str) -> None:
    """That is the end with more slow links. The other is not reported."""
    world = probed_cluster()
    set_links(world, "w3", 400, peers)
    world.run(30)
    assert marked(world) == [expected]
    assert world.state.nodes[expected].slow_count == 1
    assert world.state.nodes[expected].slow_reason.startswith("its link to w")
    assert not warnings(world)


@pytest.mark.parametrize("cause", ["all are slow", "below 100 ms", "brief", "busy", "throttled", "dead peer"])
def test_nobody_is_taken_out_without_a_slow_disk_or_link(cause: str) -> None:
    """Overload and hiccups make probes slow too."""
    world = probed_cluster()
    own = world.workers["w1"].metrics
    match cause:
        case "all are slow":
            for worker, sync_ms in zip(world.workers.values(), (900, 200, 300), strict=True):
                worker.metrics.sync_ms = sync_ms
        case "below 100 ms":
            own.sync_ms = 90
        case "brief":
            own.sync_ms = 500
            world.after(2, lambda: setattr(own, "sync_ms", 2))
        case "busy":
            set_links(world, "w1", 400)
            own.sync_ms, own.probe_lateness_ms = 300, 150
        case "throttled":  # It answers late, but its own pings fit into its time slices.
            set_links(world, "w1", 400)
            own.round_trips_ms.update(dict.fromkeys(own.round_trips_ms, 1))
        case "dead peer":
            set_links(world, "w1", 2_000)
            world.workers["w1"].pause()
    world.run(10)
    assert not any(node.slow_count for node in world.state.nodes.values())


@pytest.mark.parametrize(("trip_ms", "expected"), [(50, []), (400, ["w3"])])
def test_among_overloaded_workers_only_a_full_link_is_taken_out(trip_ms: float, expected: list[str]) -> None:
    """A narrow link that still carries its traffic adds little to a round trip. A full one has a queue."""
    world = probed_cluster()
    for name, worker in world.workers.items():
        set_links(world, name, 30)
        worker.metrics.probe_lateness_ms = 40
    set_links(world, "w3", trip_ms)
    world.run(10)
    assert marked(world) == expected


@pytest.mark.parametrize("part", ["link", "disk"])
def test_overload_does_not_bring_a_slow_worker_back(part: str) -> None:
    """Late timers could explain its times, but that does not show that it has been repaired."""
    world = probed_cluster()
    own = world.workers["w3"].metrics
    if part == "link":
        set_links(world, "w3", 1_000)
    else:
        own.sync_ms = 1_000
    world.run_until(lambda: marked(world) == ["w3"], 30, "w3 is out")

    own.probe_lateness_ms = 400
    world.run(60)
    assert marked(world) == ["w3"]

    set_links(world, "w3", 1)
    own.sync_ms = 2
    world.run_until(lambda: not marked(world), 30, "w3 returns")


@pytest.mark.parametrize("own_pings", ["slow", "unanswered"])
def test_a_narrow_link_is_not_repaired_by_being_idle(own_pings: str) -> None:
    """The peers' small pings are fast once the queue has emptied. Only those of the worker that is out are padded."""
    world = probed_cluster()
    set_links(world, "w3", 1_000)
    world.run_until(lambda: marked(world) == ["w3"], 30, "w3 is out")

    for peer in ("w1", "w2"):
        world.workers[peer].metrics.round_trips_ms[world.state.nodes["w3"].grpc_address] = 20
    if own_pings == "unanswered":
        world.workers["w3"].metrics.round_trips_ms.clear()
    world.run(60)
    assert marked(world) == ["w3"]

    set_links(world, "w3", 1)
    world.run_until(lambda: not marked(world), 30, "w3 returns")


def test_only_one_worker_is_out_and_the_next_is_reported() -> None:
    """The second one's turn comes when the first is switched off."""
    world = probed_cluster(workers=5)
    take_out(world, "w2")
    world.workers["w1"].metrics.sync_ms = 500
    world.run(10)
    assert marked(world) == ["w2"]
    assert "worker w1 slows down writes: its disk takes 500 ms" in warnings(world)
    world.workers["w2"].stop()
    world.run_until(lambda: marked(world) == ["w1"], 30, "w1 is out")


@pytest.mark.parametrize("is_another_out", [False, True])
def test_a_slow_worker_stays_out_after_its_session_has_expired(is_another_out: bool) -> None:
    """A narrow link loses heartbeats too. If another worker has been taken out meanwhile, only that one is."""
    world = probed_cluster(workers=5)
    take_out(world, "w1")
    world.workers["w1"].pause()
    world.run_until(lambda: not marked(world), 60, "w1 is down")
    if is_another_out:
        take_out(world, "w2")
    world.workers["w1"].resume()
    world.run_until(lambda: world.state.nodes["w1"].is_serving, 10, "w1 is back")
    assert marked(world) == ["w2" if is_another_out else "w1"]
    assert world.state.nodes["w1"].slow_count == 1


def test_a_slow_worker_returns_at_once_when_another_dies() -> None:
    """Slow writes are better than one copy, or none with `min_in_sync = 2`."""
    world = probed_cluster()
    take_out(world, "w1")
    world.workers["w2"].crash()
    world.run_until(lambda: held(world, "w1") == 24, 8, "w1 is back")
    world.run(10)
    assert not marked(world)
    assert "it stays a replica because its copies are needed" in warnings(world)


def test_with_two_copies_the_replicas_are_moved_and_not_dropped() -> None:
    """Two workers alone have nowhere to move them."""
    world = probed_cluster(replicas=2)
    world.copies_min = 2
    take_out(world, "w1")
    pair = probed_cluster(workers=2, replicas=2)
    pair.workers["w1"].metrics.sync_ms = 500
    pair.run(10)
    assert not marked(pair)
    assert "worker w1 slows down writes" in warnings(pair)


def test_patience_with_a_flapping_worker_at_most_doubles() -> None:
    """It is wrongly suspected three times, and then dies."""
    world = start_cluster(0)
    worker = world.workers["w1"]
    for _ in range(3):
        worker.pause()
        world.run_until(lambda: world.state.nodes["w1"].is_suspect, 2 * SUSPECT_S + 0.2, "w1 is suspected")
        worker.resume()
        world.run_until(lambda: world.state.nodes["w1"].is_serving, 5, "w1 is back")
        world.run(5)
    worker.crash()
    world.run_until(lambda: world.state.nodes["w1"].is_suspect, 2 * SUSPECT_S + 0.2, "w1 is suspected")


def lose_three_primaries(*, is_crash: bool) -> World:
    """Lose each primary of a cluster's only shard in turn."""
    world = World(0, replace(CONFIG, placement=replace(CONFIG.placement, shards=1), cron=CronSettings()))
    world.lead()
    for number in range(5):
        world.add_worker(f"w{number}").start()
    for _ in range(3):
        world.run_until(world.is_settled, 30, "the shard has its copies")
        [shard] = world.state.shards.values()
        primary = world.workers[shard.primary]
        (primary.crash if is_crash else primary.pause)()
        world.run(10)
    return world


def test_outages_do_not_quarantine_a_shard() -> None:
    """Their streams stay open, as after a power failure or a cut cable."""
    [shard] = lose_three_primaries(is_crash=False).state.shards.values()
    assert not shard.quarantine


def test_a_quarantine_expires() -> None:
    """A new leader does not restart the wait."""
    world = lose_three_primaries(is_crash=True)
    world.run(QUARANTINE_S / 2)
    world.lead()
    world.run(QUARANTINE_S / 2 - 20)
    assert all(shard.quarantine for shard in world.state.shards.values())
    world.run_until(world.is_settled, 30, "the shard is served again")
    assert not any(shard.quarantine for shard in world.state.shards.values())
