"""Run a cluster of masters through random faults, with one seed deciding everything.

raft/world.py has the world, and raft/checks.py the invariants.

    SIM_SEED=4711 tools/test tests/sim/test_raft_seeds.py -k test_seed    reproduce one seed
    SIM_SEEDS=5000 tools/test -m campaign -k raft                         run many, starting at SIM_FIRST
"""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass
from functools import cache
from typing import Any

import pytest

from coordinator.core.raft import RaftNode
from coordinator.core.raft.protocol.consensus import Consensus
from coordinator.core.raft.protocol.elections import Elections
from coordinator.core.raft.storage.log import RaftLog
from coordinator.core.raft.transport.link import PeerLink
from coordinator.core.raft.transport.peers import PeerTransport
from tests.sim.raft.disk import DiskFile
from tests.sim.raft.world import run_seed
from tests.sim.seeds import assert_decides_everything, digest, of_the_suite, run_campaign

WATCHED: tuple[tuple[type, str], ...] = (
    (Consensus, "transfer"),
    (Elections, "handle_pre_vote"),
    (RaftLog, "_truncate"),
    (RaftLog, "clear"),
    (DiskFile, "lose_power"),
    (PeerTransport, "disconnected"),
    (PeerTransport, "_abandon"),
    (PeerLink, "reject"),
    (RaftNode, "stop"),
    (RaftNode, "_fail"),
)
"""Methods whose calls are counted."""


@dataclass(frozen=True, slots=True)
class Reached:
    """What a seed exercised."""

    calls: Counter[str]
    masters: int
    terms: int
    disks_replaced: int
    acknowledged: int


@cache
def reached(seed: int) -> Reached:
    """Run a seed. Cached, because two tests share the first seeds."""
    calls: Counter[str] = Counter()
    with pytest.MonkeyPatch.context() as monkeypatch:
        for owner, name in WATCHED:
            _count(monkeypatch, calls, owner, name)
        world = run_seed(seed)
    terms, acknowledged = len(world.checks.leader_of_term), len(world.ledger.acknowledged)
    return Reached(calls, len(world.masters), terms, world.operator.replaced, acknowledged)


def _count(monkeypatch: pytest.MonkeyPatch, seen: Counter[str], owner: type, name: str) -> None:
    real = getattr(owner, name)

    def counting(*arguments: Any, **keywords: Any) -> Any:
        seen[name] += 1
        return real(*arguments, **keywords)

    monkeypatch.setattr(owner, name, counting)


@pytest.mark.campaign
def test_simulation_covers_the_intended_scenarios() -> None:
    """The first seeds cover snapshot installs, truncation, power cuts, lost disks, handoffs, stops and disconnects."""
    each = [reached(seed) for seed in range(30)]
    calls = sum((one.calls for one in each), Counter[str]())
    assert all(calls[name] >= 3 for _, name in WATCHED), calls
    assert {one.masters for one in each} == {3, 5}
    assert sum(one.terms for one in each) > 60
    assert sum(one.disks_replaced for one in each) >= 3
    assert sum(one.acknowledged for one in each) > 500


@pytest.mark.parametrize("seed", of_the_suite())
def test_seed(seed: int) -> None:
    """Three or five masters stay safe during faults, and recover afterwards."""
    reached(seed)


@pytest.mark.campaign
@pytest.mark.timeout(0)
def test_raft_campaign(capsys: pytest.CaptureFixture[str]) -> None:
    """Run SIM_SEEDS seeds beyond those of the suite."""
    run_campaign(run_seed, 5_000, capsys)


def fingerprint(seed: int) -> str:
    """Run a seed and return a digest of everything that happened."""
    world = run_seed(seed)
    log = sorted(world.checks.committed.items())
    event_log = [*world.trace, *map(str, world.ledger.history), str(world.events), str(log)]
    return digest(event_log)


@pytest.mark.full
def test_simulation_is_deterministic() -> None:
    """A seed runs identically in two processes with different hash seeds."""
    assert_decides_everything(7, fingerprint)
