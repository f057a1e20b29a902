"""Decisions based on stats: copy progress, splits, merges, and memory-pressure rebalancing."""

from __future__ import annotations

from dataclasses import replace

import pytest

from coordinator.api.v1 import command_pb2, session_pb2, types_pb2
from coordinator.common.config.settings import PlacementSettings
from coordinator.common.model import Monotonic, MoveKind
from coordinator.core.control.interface import Action, Event, Propose, StatsReported
from coordinator.core.control.shards.memory_pressure import CHECK_S, COOLDOWN_S, SUSTAINED_S, MemoryPressureControl
from coordinator.core.control.shards.reports import ACCEPTED
from coordinator.core.control.shards.split_merge import BACKOFF_S, MERGE_BYTES_MAX, SPLIT_BYTES_MAX, SplitMergeControl
from coordinator.core.control.shards.stats import StatsTracker
from coordinator.core.placement.plan import Exclusions
from coordinator.core.placement.planner import Planner
from tests.support.drivers.control import ControlDriver, only, operations, report
from tests.support.drivers.machine import MachineDriver
from tests.support.fakes.placement import NOW_MS, assigned, cluster, named, worker

SETTINGS = PlacementSettings(shards=2, users_max=100, merge_below_users=40, merge_after_s=60.0)


class Scene(ControlDriver):
    """Four shards on w1 (primary) and w2, none on w3; the configured shard count is two."""

    def __init__(self, settings: PlacementSettings = SETTINGS) -> None:
        machine = MachineDriver()
        machine.bootstrap(shards=4)
        for name in ("w1", "w2", "w3"):
            machine.add_worker(name)
        for shard_id in range(1, 5):
            machine.assign(shard_id, "w1", "w2")
        super().__init__(machine)
        self.stats = StatsTracker()
        self.memory = {"w1": 50.0, "w2": 50.0, "w3": 30.0}
        self.unwritable: dict[str, int] = {}
        self.bytes_per_user = 100
        self.settings = settings
        self.controller = SplitMergeControl(machine.state, settings, self.stats, self.tokens)

    def relieve(self) -> MemoryPressureControl:
        """Switch to the memory-pressure controller."""
        self.controller = control = MemoryPressureControl(
            self.machine.state, self.settings, self.stats, self.metrics, self.reports, self.tokens, self.now
        )
        return control

    def metrics(self, name: str) -> session_pb2.NodeMetrics | None:
        """Return a worker's metrics."""
        if name not in self.memory:
            return None
        return session_pb2.NodeMetrics(memory_percent=self.memory[name], unwritable_shards=self.unwritable.get(name, 0))

    def tell(self, event: Event) -> list[Action]:
        """Pass the event to the stats tracker, then to the controller."""
        self.stats.take(self.now, event)
        return super().tell(event)

    def users(self, name: str = "w1", **users: int) -> list[Action]:
        """Report a primary's stats for shards s1, s2, ..., with the median in the middle of the range."""
        stats = []
        for key, count in users.items():
            shard = self.machine.shard(int(key[1:]))
            median = (shard.lo + shard.hi) // 2 + 1
            size = count * self.bytes_per_user
            stats.append(session_pb2.ShardStats(shard_id=shard.id, users=count, bytes=size, median_hash=median))
        return self.tell(StatsReported(1, name, tuple(stats)))


class TestShardStats:
    """Shard stats reported by primaries."""

    def test_loops_without_a_job_are_one_problem(self) -> None:
        scene = Scene()
        for node_id, shard_id, task in (("w1", 1, "digest"), ("w1", 2, "beat"), ("w2", 3, "of_a_replica")):
            stats = session_pb2.ShardStats(shard_id=shard_id, loops_without_job=[task])
            scene.tell(StatsReported(1, node_id, (stats,)))
        (problem,) = scene.stats.problems(scene.machine.state)
        assert "no job runs: beat, digest;" in problem
        assert "@app.task(loop=" in problem

    def test_only_stats_of_the_current_primary_are_used(self) -> None:
        """The stats of a worker that is no longer primary are not shown."""
        scene = Scene()
        scene.users(s1=7)
        assert scene.stats.of(scene.machine.shard(1)) is not None
        scene.users("w2", s1=9)
        assert scene.stats.of(scene.machine.shard(1)) is None

    def test_a_copy_has_a_rate_and_an_estimate(self) -> None:
        """Two reports give a rate and a remaining time, and a restarted copy resets them."""
        scene = Scene()
        move_id = scene.machine.start_move(1, "w2", "w3", types_pb2.MOVE_KIND_BALANCE)
        move = scene.machine.state.moves[move_id]

        def say(rows: int) -> None:
            stat = session_pb2.ShardStats(shard_id=1, copied_rows=rows, copied_bytes=rows * 100, copy_rows=1_000)
            scene.tell(StatsReported(1, "w1", (stat,)))

        assert scene.stats.progress(scene.machine.state, move) is None
        say(100)
        first = scene.stats.progress(scene.machine.state, move)
        assert first is not None
        assert (first.copied_rows, first.bytes_per_s, first.remaining_s) == (100, 0.0, -1.0)
        scene.advance(2.0)
        say(300)
        second = scene.stats.progress(scene.machine.state, move)
        assert second is not None
        assert (second.bytes_per_s, second.remaining_s) == (10_000.0, 7.0)
        say(5)
        third = scene.stats.progress(scene.machine.state, move)
        assert third is not None
        assert third.bytes_per_s == 0.0


class TestSplits:
    """A shard with too many users is split."""

    def test_shard_splits_at_its_median_user(self) -> None:
        """A shard above the limit is split at its median; a shard at the limit is not."""
        scene = Scene()
        assert scene.users(s1=100) == []
        (proposal,) = only(scene.users(s1=101), Propose)
        split = proposal.command.split_shard
        shard = scene.machine.shard(1)
        assert (split.shard_id, split.at, split.expected_epoch) == (1, (shard.lo + shard.hi) // 2 + 1, shard.epoch)
        assert "101 users" in split.reason

    def test_largest_shard_splits_first_and_alone(self) -> None:
        """The next one waits until the first has ended."""
        scene = Scene()
        scene.settle(scene.users(s1=200, s2=300))
        (move,) = scene.machine.state.moves.values()
        assert (move.kind, move.shard_id) == (MoveKind.SPLIT, 2)
        assert scene.advance(10.0) == []
        epochs = [scene.machine.shard(2).epoch]
        scene.settle(
            scene.run(finish_split_merge=command_pb2.FinishSplitMerge(move_id=move.id, expected_epochs=epochs))
        )
        assert [move.shard_id for move in scene.machine.state.moves.values()] == [1]

    def test_failed_split_backs_off(self) -> None:
        """A failed split is retried with growing backoff, since each attempt pauses the shard."""
        scene = Scene()
        scene.settle(scene.users(s1=200))
        for rest_s in (BACKOFF_S, 2 * BACKOFF_S):
            (move_id,) = scene.machine.state.moves
            scene.settle(scene.run(abort_move=command_pb2.AbortMove(move_id=move_id)))
            scene.settle(scene.advance(rest_s - 1))
            assert not scene.machine.state.moves
            scene.settle(scene.advance(2))

    @pytest.mark.parametrize("users", [1_200, 1_201])
    def test_the_default_limit_is_1200_users(self, users: int) -> None:
        """By default, a shard with 1,200 users stays whole and one with 1,201 is split."""
        scene = Scene(PlacementSettings(shards=2))
        proposals = only(scene.users(s1=users), Propose)
        assert [proposal.command.WhichOneof("operation") for proposal in proposals] == ["split_shard"] * (users - 1_200)

    @pytest.mark.parametrize(
        "reason", ["paused", "short of a replica", "median at the end", "quarantine", "corruption"]
    )
    def test_blocking_conditions_prevent_a_split(self, reason: str) -> None:
        """Each of these conditions prevents the split of a large shard."""
        scene = Scene()
        if reason == "paused":
            paused = types_pb2.Settings(replicas=2, rebalance_paused=True)
            scene.run(change_settings=command_pb2.ChangeSettings(settings=paused))
        elif reason == "short of a replica":
            scene.run(suspect_node=command_pb2.SuspectNode(node_id="w2", incarnation="1"))
        elif reason == "quarantine":
            rules = command_pb2.LossRules(quarantine_workers=1, quarantine_window_ms=1_000)
            scene.run(suspect_node=command_pb2.SuspectNode(node_id="w1", incarnation="1", loss=rules))
        if reason in ("median at the end", "corruption"):
            shard = scene.machine.shard(1)
            median = shard.lo + (1 if reason == "corruption" else 0)
            corruption = "a row" if reason == "corruption" else ""
            stat = session_pb2.ShardStats(shard_id=1, users=500, median_hash=median, corruption=corruption)
            assert scene.tell(StatsReported(1, "w1", (stat,))) == []
        else:
            assert scene.users(s1=500) == []

    def test_shard_with_much_data_is_not_split_automatically(self) -> None:
        """A shard with a lot of data is not split automatically; an operator may still split it."""
        scene = Scene()
        scene.bytes_per_user = SPLIT_BYTES_MAX // 200
        assert scene.users(s1=201, s2=99) == []
        assert isinstance(scene.controller, SplitMergeControl)
        [problem] = scene.controller.problems()
        assert problem.startswith("shard 1 has 257 MiB: ")
        assert "`clusterctl shards split 1`" in problem
        assert operations(scene.users(s1=199)) == ["split_shard"]
        assert scene.controller.problems() == ()

    def test_shard_is_split_by_size_unless_it_has_one_user(self) -> None:
        """Few users with long histories are split, and a single one is named."""
        scene = Scene()
        scene.bytes_per_user = 60 << 20
        assert scene.users(s1=2) == []
        alone = session_pb2.ShardStats(shard_id=2, users=1, bytes=300 << 20, dominant_user="ann")
        assert scene.tell(StatsReported(1, "w1", (alone,))) == []
        assert isinstance(scene.controller, SplitMergeControl)
        assert "300 MiB, most of it of user 'ann': one user cannot be split" in scene.controller.problems()[0]
        (proposal,) = only(scene.users(s1=3), Propose)
        assert proposal.command.split_shard.reason == "180 MiB exceed the limit of 128"


class TestMerges:
    """Two neighbours with few users become one shard."""

    def test_neighbors_merge_after_staying_small(self) -> None:
        """Neighbors merge after staying small for merge_after_s; growth restarts the wait."""
        scene = Scene()
        assert scene.users(s1=10, s2=20, s3=90) == []
        scene.advance(50.0)
        scene.users(s1=30)
        scene.users(s1=10)
        assert scene.advance(50.0) == []
        (proposal,) = only(scene.advance(11.0), Propose)
        merge = proposal.command.merge_shards
        assert (merge.lower_shard_id, merge.upper_shard_id) == (1, 2)

    def test_shards_with_much_data_are_not_merged(self) -> None:
        """Neighbors with a lot of data in total are not merged."""
        scene = Scene()
        scene.bytes_per_user = MERGE_BYTES_MAX // 20
        scene.users(s1=9, s2=12, s3=12, s4=7)
        (proposal,) = only(scene.advance(61.0), Propose)
        merge = proposal.command.merge_shards
        assert (merge.lower_shard_id, merge.upper_shard_id) == (3, 4)

    def test_launches_trigger_no_merge_scan(self) -> None:
        """Job entries, which are frequent, trigger neither a scan of all pairs nor a wake-up."""
        scene = Scene()
        scene.users(s1=1, s2=1, s3=90, s4=90)
        wanted_at = scene.next_wake
        assert wanted_at is not None
        scene.now = Monotonic(wanted_at + 1.0)
        job = types_pb2.CronJobSpec(id="tick", schedule="* * * * * *", command=["true"])
        assert scene.run(apply_job=command_pb2.ApplyJob(spec=job)) == []
        assert scene.next_wake == wanted_at
        assert operations(scene.advance()) == ["merge_shards"]

    def test_merges_stop_at_the_initial_shard_count(self) -> None:
        """A new cluster without users keeps its shards."""
        scene = Scene(replace(SETTINGS, shards=4))
        scene.users(s1=0, s2=0, s3=0, s4=0)
        assert scene.advance(100.0) == []

    def test_neighbours_on_other_workers_are_aligned_first(self) -> None:
        """The upper shard's replica first moves to the lower shard's workers, then the shards merge."""
        scene = Scene()
        move_id = scene.machine.start_move(2, "w2", "w3", types_pb2.MOVE_KIND_BALANCE)
        self._finish(scene, move_id)
        scene.users(s1=1, s2=1, s3=90)
        scene.settle(scene.advance(61.0))
        (move,) = scene.machine.state.moves.values()
        assert (move.kind, move.shard_id, move.source, move.target) == (MoveKind.BALANCE, 2, "w3", "w2")
        self._finish(scene, move.id)
        (merge,) = scene.machine.state.moves.values()
        assert (merge.kind, merge.shard_ids) == (MoveKind.MERGE, (1, 2))

    @staticmethod
    def _finish(scene: Scene, move_id: int) -> None:
        epoch = scene.machine.shard(2).epoch
        promote = command_pb2.PromoteReplica(move_id=move_id, expected_epoch=epoch)
        scene.settle(scene.run(promote_replica=promote))
        remove = command_pb2.RemoveReplica(move_id=move_id, expected_epoch=epoch + 1)
        scene.settle(scene.run(remove_replica=remove))


class TestMemoryPressure:
    """A worker under memory pressure gives shards away."""

    def wait(self, scene: Scene, seconds: float) -> list[str]:
        """Advance time and return the operations committed."""
        done: list[str] = []
        for _ in range(round(seconds / CHECK_S)):
            done += operations(scene.settle(scene.advance(CHECK_S)))
        return done

    def have_stores(self, scene: Scene, name: str) -> None:
        """Report that a worker has a store for each shard."""
        for shard_id in range(1, 5):
            scene.tell(report(1, name, shard_id, scene.machine.shard(shard_id).epoch, ACCEPTED))

    def test_the_largest_shard_goes_to_the_worker_with_most_room(self) -> None:
        """Sustained pressure starts one move, and no second one while it runs."""
        scene = Scene()
        scene.users(s1=10, s2=50, s3=20)
        control = scene.relieve()
        scene.memory["w1"] = 91.0
        assert self.wait(scene, SUSTAINED_S) == []
        assert control.crowded() == {"w1"}
        assert self.wait(scene, COOLDOWN_S * 3) == ["start_move"]
        (move,) = scene.machine.state.moves.values()
        assert (move.shard_id, move.source, move.target) == (2, "w1", "w3")
        assert "91 %" in move.reason

    def test_worker_that_shed_shards_is_not_refilled_immediately(self) -> None:
        """Hysteresis keeps the balancer from refilling a worker that has just shed shards."""
        scene = Scene()
        control = scene.relieve()
        for percent, is_crowded in ((79.0, False), (91.0, True), (79.0, True), (69.0, False), (79.0, False)):
            scene.memory["w1"] = percent
            self.wait(scene, CHECK_S)
            assert ("w1" in control.crowded()) is is_crowded, percent

    @pytest.mark.parametrize("memory", [{"w3": 75.0}, {"w1": 79.0}, {"w1": 95.0, "w3": 95.0}])
    def test_nothing_moves_without_pressure_or_spare_memory(self, memory: dict[str, float]) -> None:
        """Nothing moves if no worker is over the limit, or if all others are over or just below it."""
        scene = Scene()
        scene.memory |= {"w1": 90.0, "w2": 90.0, **memory} if "w1" not in memory else memory
        scene.relieve()
        assert self.wait(scene, SUSTAINED_S * 3) == []

    @pytest.mark.parametrize("percent", [80.0, 80.5])
    def test_the_default_limit_is_80_percent(self, percent: float) -> None:
        """By default, a worker may use 80 % of its memory and gives a shard away above that."""
        scene = Scene(PlacementSettings())
        scene.relieve()
        scene.memory["w1"] = percent
        assert self.wait(scene, SUSTAINED_S + COOLDOWN_S) == (["start_move"] if percent > 80.0 else [])

    def fail_over(self, scene: Scene) -> list[str]:
        """Return the operations that follow a heartbeat of w1."""
        assert isinstance(scene.controller, MemoryPressureControl)
        return operations(scene.settle(scene.controller.fail_over(scene.now, "w1")))

    def test_unwritable_worker_loses_its_roles_and_gets_none_back(self) -> None:
        """Only replicas that can write take over, even while rebalancing is paused."""
        scene = Scene()
        control = scene.relieve()
        scene.unwritable = {"w1": 4}
        self.have_stores(scene, "w2")
        assert self.fail_over(scene) == ["drop_replica"] * 4
        shards = scene.machine.state.shards.values()
        assert {(shard.primary, shard.in_sync) for shard in shards} == {("w2", ("w2",))}
        assert control.crowded() == {"w1"}
        assert self.fail_over(scene) == []
        scene = Scene()
        scene.relieve()
        scene.unwritable = {"w1": 4, "w2": 1}
        self.have_stores(scene, "w2")
        assert self.fail_over(scene) == []

    def test_replica_without_a_store_is_not_promoted(self) -> None:
        """If neither worker has room for a new shard, neither is dropped, although one reports it first."""
        scene = Scene()
        scene.relieve()
        scene.unwritable = {"w1": 4}
        assert self.fail_over(scene) == []
        self.have_stores(scene, "w2")
        assert self.fail_over(scene) == ["drop_replica"] * 4

    def test_balance_gives_nothing_to_a_full_worker(self) -> None:
        """A new worker receives shards only if it has memory to spare."""
        state = assigned(cluster(named(2), shards=16), Planner(SETTINGS))
        state = replace(state, nodes=state.nodes.set("w3", worker("w3")))
        planner = Planner(SETTINGS)
        assert {move.target for move in planner.plan(state, NOW_MS).moves} == {"w3"}
        assert planner.plan(state, NOW_MS, Exclusions(constrained=frozenset({"w3"}))).moves == ()
