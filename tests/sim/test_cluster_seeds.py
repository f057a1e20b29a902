"""Run a whole cluster through random faults and planned changes, with one seed deciding everything.

cluster/world.py has 3 masters, 5 workers and 16 shards that are constantly moved, split and merged.

    SIM_SEED=4711 tools/test tests/sim/test_cluster_seeds.py -k test_seed    reproduce one seed under each plan
    SIM_SEEDS=1000 tools/test -m campaign -k cluster                         run many, starting at SIM_FIRST

`WITHOUT` tests the checks: with one protection disabled, a seed must fail in the expected way, and pass with it.
test_replica_seeds.py and test_raft_mutations.py do the same for the replica state machine and the consensus.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import cache

import pytest

from coordinator.api.v1 import command_pb2
from coordinator.common.model import Monotonic, Move, MovePhase, Shard
from coordinator.common.model.node import count_copies
from coordinator.core.control.shards.moves import MoveControl
from tests.sim.cluster.faults import TIMES, Plan
from tests.sim.cluster.world import RESTORED_S_MAX, run_seed
from tests.sim.raft import faults
from tests.sim.replica import faults as replica_faults
from tests.sim.seeds import SeedFailed, assert_decides_everything, digest, of_the_suite, run_campaign
from worker_agent.cluster.replication.core import Protections
from worker_agent.cluster.storage import commit_log


@dataclass(frozen=True, slots=True)
class Reached:
    """What a seed exercised."""

    counts: Counter[str]
    terms: int
    acknowledged: int
    restored_s: float


@cache
def reached(seed: int) -> Reached:
    """Run a seed. Cached, because two tests share the first seeds."""
    world = run_seed(seed)
    counts = world.counts + world.workers.checks.counts
    terms, acknowledged = len(world.checks.leader_of_term), len(world.workers.ledger.acknowledged)
    return Reached(counts, terms, acknowledged, world.restored_s)


@pytest.mark.campaign
def test_simulation_covers_the_intended_scenarios() -> None:
    """The first seeds cover moves, splits, merges, drains, leader changes, and held and forwarded requests."""
    each = [reached(seed) for seed in range(20)]
    counts = sum((one.counts for one in each), Counter[str]())
    asked = ("start_move", "split_shard", "merge_shards", "drain_node", "undrain_node", "abort_move")
    assert all(counts[f"asked {name}"] >= 5 for name in asked), counts
    assert all(counts[name] >= 20 for name in ("held", "forwarded", "lagging", "made of parents", "leases renewed")), (
        counts
    )
    assert sum(one.terms for one in each) > 60
    assert sum(one.acknowledged for one in each) > 1_500
    assert max(one.restored_s for one in each) < RESTORED_S_MAX


@pytest.mark.parametrize("seed", of_the_suite(70, default=1, full=4))
def test_seed(seed: int) -> None:
    """Invariants hold during faults. Afterwards the cluster recovers, replicas agree, and no write is lost."""
    reached(seed)


@pytest.mark.campaign
@pytest.mark.timeout(0)
def test_cluster_campaign(capsys: pytest.CaptureFixture[str]) -> None:
    """Run SIM_SEEDS seeds beyond those of the suite."""
    run_campaign(run_seed, 1_000, capsys)


@pytest.mark.parametrize("seed", of_the_suite(16, default=1, full=2))
def test_seed_with_shared_machines(seed: int) -> None:
    """Five workers on three machines lose no write, and end with each shard's replicas on different machines."""
    plan = Plan.of_seed(seed)
    workers = replace(plan.workers, replicas=3, min_in_sync=2) if seed % 2 else plan.workers
    state = run_seed(seed, replace(plan, workers=workers, first_workers=(("w2", "w1"), ("w4", "w3")))).newest_state()
    assert count_copies(state.nodes, state.nodes) == 3
    assert all(count_copies(state.nodes, shard.in_sync) == workers.replicas for shard in state.shards.values())


@cache
def run_with_crashes(seed: int) -> Counter[str]:
    """Run a seed aimed at the commit log, and return its event counts."""
    return run_seed(seed, Plan.with_crashes(seed)).counts


@pytest.mark.parametrize("seed", of_the_suite(20, default=1, full=3))
def test_seed_with_crashes(seed: int) -> None:
    """Kills, power cuts and disk errors during writes lose no acknowledged write and corrupt no store."""
    run_with_crashes(seed)


@pytest.mark.campaign
def test_power_cuts_lose_unsynced_bytes() -> None:
    """The seeds tear both the commit log and the stores' write-ahead logs."""
    for name in ("commit log torn", "WAL torn"):
        assert any(run_with_crashes(seed)[name] for seed in range(20)), name


@pytest.mark.campaign
@pytest.mark.timeout(0)
def test_crash_campaign(capsys: pytest.CaptureFixture[str]) -> None:
    """Run as many crash seeds as SIM_SEEDS says."""
    run_campaign(run_with_crashes, 500, capsys)


@pytest.mark.parametrize("seed", of_the_suite(12, default=0, full=2))
def test_seed_with_slow_daemons(seed: int) -> None:
    """Longer timeouts cost no safety, and the cluster recovers."""
    run_seed(seed, Plan.with_slow_daemons(seed))


@cache
def run_with_half_broken_machines(seed: int) -> Counter[str]:
    """Run a seed with slow disks, slow links and flapping machines, and return its event counts."""
    return run_seed(seed, Plan.with_half_broken_machines(seed)).counts


@pytest.mark.parametrize("seed", of_the_suite(24, default=0, full=2))
def test_seed_with_half_broken_machines(seed: int) -> None:
    """Taking a slow worker out, even a live primary, loses no write. It returns once the fault is over."""
    run_with_half_broken_machines(seed)


@pytest.mark.campaign
def test_half_broken_machines_are_taken_out() -> None:
    """The seeds reach the rule that they are meant for."""
    assert sum(bool(run_with_half_broken_machines(seed)["entries with a slow worker"]) for seed in range(6)) >= 3


@cache
def run_with_disk_loss(seed: int) -> Counter[str]:
    """Run a seed in which a worker loses its disk, and return its event counts."""
    world = run_seed(seed, Plan.with_disk_loss(seed))
    return world.counts + world.workers.checks.counts


@pytest.mark.parametrize("seed", of_the_suite(6, default=0, full=2))
def test_seed_with_disk_loss(seed: int) -> None:
    """With `min_in_sync = 2` every shard returns without loss, even if the disk held its only in-sync replica."""
    run_with_disk_loss(seed)


@pytest.mark.campaign
def test_lost_disks_lead_to_recoveries() -> None:
    """The seeds lose disks, recover shards from eligible replicas, and delete retained copies."""
    counts = sum(map(run_with_disk_loss, range(6)), Counter[str]())
    assert all(counts[name] for name in ("disks lost", "recovered", "copies deleted")), counts


@pytest.mark.campaign
@pytest.mark.timeout(0)
def test_disk_loss_campaign(capsys: pytest.CaptureFixture[str]) -> None:
    """Run as many disk-loss seeds as SIM_SEEDS says."""
    run_campaign(run_with_disk_loss, 500, capsys)


def fingerprint(seed: int) -> str:
    """Run a seed and return a digest of everything that happened."""
    world = run_seed(seed)
    log = sorted(world.checks.committed.items())
    side = world.workers
    history = map(str, side.ledger.history())
    event_log = [*world.trace, *history, str(world.events), str(log), str(sorted(side.checks.committed))]
    return digest(event_log)


@pytest.mark.full
def test_simulation_is_deterministic() -> None:
    """A seed runs identically in two processes with different hash seeds."""
    assert_decides_everything(5, fingerprint)


@dataclass(frozen=True, slots=True)
class Row:
    """A disabled protection, the faults and changes that expose its absence, and the number of seeds to try."""

    findings: tuple[str, ...]
    """The failure message must contain one of these."""
    worker_kinds: tuple[str, ...]
    changes: tuple[str, ...]
    fault_every_s: float = 0.5
    change_every_s: float = 0.1
    replicas: int = 2
    protections: Protections = Protections()  # noqa: RUF009 - frozen
    switch_off: Callable[[pytest.MonkeyPatch], None] = lambda monkeypatch: None
    """Disables a protection that `protections` does not cover."""
    seeds: int = 12

    @property
    def plan(self) -> Plan:
        """A plan with many writes to few shards, and only this row's faults."""
        seconds = 5.0
        return Plan(
            masters=faults.Plan(clients=0, drift=0.03),
            workers=replica_faults.Plan(
                workers=5, replicas=self.replicas, clients=8, seconds=seconds, think_s=0.005, drift=0.03, times=TIMES
            ),
            users=4,
            seconds=seconds,
            fault_every_s=self.fault_every_s,
            master_share=0.0,
            worker_kinds=self.worker_kinds,
            changes=self.changes,
            change_every_s=self.change_every_s,
        )


def _promote_by_own_word(monkeypatch: pytest.MonkeyPatch) -> None:
    real = MoveControl._decide

    def wanted(
        self: MoveControl, now: Monotonic, move: Move, shard: Shard, is_late: bool
    ) -> command_pb2.Command | None:
        if move.phase is MovePhase.COPYING and self._reports.of(move.target, shard) is not None:
            promote = command_pb2.PromoteReplica(move_id=move.id, expected_epoch=shard.epoch)
            return command_pb2.Command(promote_replica=promote)
        return real(self, now, move, shard, is_late)

    monkeypatch.setattr(MoveControl, "_decide", wanted)


def _cut_unsealed(monkeypatch: pytest.MonkeyPatch) -> None:
    def finish_split_merge(self: MoveControl, move: Move, is_late: bool) -> command_pb2.Command:
        epochs = [self._state.shards[shard_id].epoch for shard_id in move.shard_ids]
        return command_pb2.Command(
            finish_split_merge=command_pb2.FinishSplitMerge(move_id=move.id, expected_epochs=epochs)
        )

    monkeypatch.setattr(MoveControl, "_finish_split_merge", finish_split_merge)


def _skip_log_sync(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(commit_log, "sync_file", lambda descriptor, is_data_only: None)


WITHOUT = {
    "commit_log_sync": Row(
        findings=("where another one applied", "is not there", "not whole", "lost data"),
        worker_kinds=("power_many",),
        changes=("weight",),
        change_every_s=5.0,
        switch_off=_skip_log_sync,
    ),
    "wait_for_own_promise": Row(
        findings=("may answer for shard",),
        worker_kinds=("no_master", "alone"),
        changes=("move",),
        protections=Protections(waits_out_promise=False),
    ),
    "lease_before_answering": Row(
        findings=("may answer for shard", "not linearizable"),
        worker_kinds=("alone",),
        changes=("weight",),
        fault_every_s=0.3,
        protections=Protections(checks_lease=False),
    ),
    "confirmation_of_reads": Row(
        findings=("not linearizable",),
        worker_kinds=("stop_clock",),
        changes=("weight",),
        fault_every_s=2.0,
        protections=Protections(confirms_reads=False),
    ),
    "truncation_of_conflicts": Row(
        findings=("where another one applied", "not linearizable", "is not there", "acknowledged at"),
        worker_kinds=("alone", "isolate", "hole", "no_master"),
        changes=("transfer",),
        fault_every_s=0.2,
        replicas=3,
        protections=Protections(truncates_conflicts=False),
    ),
    "promotion_by_the_primary": Row(
        findings=("where another one applied", "not linearizable", "is not there", "not equal", "not whole"),
        worker_kinds=("kill", "slow_net"),
        changes=("move",),
        change_every_s=0.05,
        switch_off=_promote_by_own_word,
    ),
    "seal_before_a_cut": Row(
        findings=("of the parents of shard",),
        worker_kinds=("slow_net", "slow_disk"),
        changes=("split", "merge"),
        change_every_s=0.05,
        switch_off=_cut_unsealed,
    ),
}


def test_a_machine_whose_clock_stood_still_answers_no_read_with_old_data() -> None:
    run_seed(0, WITHOUT["confirmation_of_reads"].plan)


@pytest.mark.campaign
@pytest.mark.parametrize("name", WITHOUT)
def test_disabling_a_protection_fails_a_seed(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Without each protection, one of a few seeds fails in the expected way. With it, that seed passes."""
    row = WITHOUT[name]
    for seed in range(row.seeds):
        with monkeypatch.context() as switched:
            row.switch_off(switched)
            try:
                run_seed(seed, row.plan, row.protections)
                continue
            except SeedFailed as failure:
                first = str(failure).partition("\n")[0]
        if any(finding in first for finding in row.findings):
            run_seed(seed, row.plan)
            return
    raise AssertionError(f"{row.seeds} seeds do without {name}")
