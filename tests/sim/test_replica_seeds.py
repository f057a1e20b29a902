"""Run replicated shards through random faults, with one seed deciding everything.

replica/world.py has the world and its invariants.

    SIM_SEED=4711 tools/test tests/sim/test_replica_seeds.py -k test_seed    reproduce one seed
    SIM_SEEDS=5000 tools/test -m campaign -k replica                         run many, starting at SIM_FIRST

`WITHOUT` shows that each protection is needed: without it one of a few seeds fails, and with it that seed passes. Each
row has its own plan with only the relevant faults, so that few seeds are needed.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, replace
from functools import cache

import pytest

from tests.sim.replica.faults import Plan
from tests.sim.replica.world import run_seed
from tests.sim.seeds import SeedFailed, assert_decides_everything, digest, of_the_suite, run_campaign
from worker_agent.cluster.replication.core import Protections


@dataclass(frozen=True, slots=True)
class Reached:
    """What a seed exercised."""

    counts: Counter[str]
    shards: int
    acknowledged: int
    changes: int


@cache
def reached(seed: int) -> Reached:
    """Run a seed. Cached, because two tests share the first seeds."""
    world = run_seed(seed)
    return Reached(world.checks.counts, world.plan.shards, len(world.ledger.acknowledged), world.master.changes)


@pytest.mark.campaign
def test_simulation_covers_the_intended_scenarios() -> None:
    """The first seeds cover cutovers, transfers, seals and lagging replicas, with many writes throughout."""
    each = [reached(seed) for seed in range(30)]
    counts = sum((one.counts for one in each), Counter[str]())
    assert all(counts[name] >= 5 for name in ("handed over", "handed off transfer", "handed off seal", "lagging")), (
        counts
    )
    assert counts[
        "handed off move"
    ]  # If the old primary's last message does not reach the new one, the masters cut over.
    assert {one.shards for one in each} == {1, 2, 3}
    assert sum(one.acknowledged for one in each) > 2_000
    assert sum(one.changes for one in each) > 300


@pytest.mark.parametrize("seed", of_the_suite())
def test_seed(seed: int) -> None:
    """Invariants hold during faults. Afterwards the shards recover, replicas agree, and no write is lost."""
    reached(seed)


def run_idle_seed(seed: int) -> int:
    """Run a seed whose shards are mostly idle, and return the number of leases renewed per pair of workers."""
    return run_seed(seed, replace(Plan.of_seed(seed), think_s=2.0)).checks.counts["leases renewed"]


def test_idle_shards_stay_safe_under_faults() -> None:
    """Lease exclusivity, stale-read ages and recovery also hold when faults hit idle shards."""
    assert sum(map(run_idle_seed, range(20))) > 100


@pytest.mark.campaign
@pytest.mark.timeout(0)
def test_idle_replica_campaign(capsys: pytest.CaptureFixture[str]) -> None:
    """Run as many idle seeds as SIM_SEEDS says."""
    run_campaign(run_idle_seed, 5_000, capsys)


@pytest.mark.campaign
@pytest.mark.timeout(0)
def test_replica_campaign(capsys: pytest.CaptureFixture[str]) -> None:
    """Run SIM_SEEDS seeds beyond those of the suite."""
    run_campaign(run_seed, 5_000, capsys)


STOPPED_CLOCKS = Plan(seconds=8.0, fault_every_s=2.0, kinds=("stop_clock",), think_s=0.05)


def test_a_machine_whose_clock_stood_still_answers_no_read_with_old_data() -> None:
    """Under its leases alone it would, because they have not run out on its clock."""
    seeds = range(4)
    for plan in (STOPPED_CLOCKS, replace(STOPPED_CLOCKS, think_s=0.5)):
        counts = sum((run_seed(seed, plan).checks.counts for seed in seeds), Counter[str]())
        assert counts["clock resumed"]
    assert counts["idle barriers"], "the reads of idle shards take another path"

    def run_unconfirmed() -> None:
        for seed in seeds:
            run_seed(seed, STOPPED_CLOCKS, Protections(confirms_reads=False))

    with pytest.raises(SeedFailed, match="not linearizable"):
        run_unconfirmed()


def fingerprint(seed: int) -> str:
    """Run a seed and return a digest of everything that happened."""
    world = run_seed(seed)
    event_log = [
        *world.trace,
        *map(str, world.ledger.history()),
        str(world.events),
        str(sorted(world.checks.committed)),
    ]
    return digest(event_log)


@pytest.mark.full
def test_simulation_is_deterministic() -> None:
    """A seed runs identically in two processes with different hash seeds."""
    assert_decides_everything(7, fingerprint)


@dataclass(frozen=True, slots=True)
class Row:
    """A disabled protection, the faults that expose its absence, and the number of seeds to try."""

    protections: Protections
    plan: Plan
    seeds: int
    findings: tuple[str, ...]
    """The failure message must contain one of these."""


STALE = ("may both answer", "not linearizable", "s old there and has applied")
LOST = (*STALE[1:], "another one applied", "acknowledged at", "whole within", "equal within", "was applied")
WITHOUT = {
    "wait_for_own_promise": Row(
        Protections(waits_out_promise=False),
        Plan(seconds=4.0, fault_every_s=0.5, kinds=("suspect", "cut_off"), think_s=0.02),
        20,
        STALE,
    ),
    "requires_before_report": Row(
        Protections(requires_before_report=False),
        Plan(seconds=6.0, fault_every_s=0.15, kinds=("move", "suspect", "slow_net", "hole"), think_s=0.01, clients=5),
        60,
        (*LOST, *STALE),
    ),
    "lease_before_answering": Row(
        Protections(checks_lease=False),
        Plan(seconds=5.0, fault_every_s=0.3, kinds=("depose",), think_s=0.02),
        20,
        STALE,
    ),
    "truncation_of_conflicts": Row(
        Protections(truncates_conflicts=False),
        Plan(workers=4, replicas=3, seconds=6.0, fault_every_s=0.2, kinds=("hole", "suspect", "isolate"), think_s=0.01),
        60,
        LOST,
    ),
    "epoch_on_disk": Row(
        Protections(persists_epoch=False),
        Plan(workers=3, seconds=6.0, fault_every_s=3.0, kinds=("amnesia",), think_s=0.1, clients=4),
        20,
        (*LOST, *STALE),
    ),
}


@pytest.mark.campaign
@pytest.mark.parametrize("name", WITHOUT)
def test_disabling_a_protection_fails_a_seed(name: str) -> None:
    """Without each protection, one of a few seeds fails in the expected way. With it, that seed passes."""
    row = WITHOUT[name]
    for seed in range(row.seeds):
        try:
            run_seed(seed, row.plan, row.protections)
        except SeedFailed as failure:
            first = str(failure).partition("\n")[0]
            if any(finding in first for finding in row.findings):
                run_seed(seed, row.plan)
                return
    raise AssertionError(f"{row.seeds} seeds do without {name}")
