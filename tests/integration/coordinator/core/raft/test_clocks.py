"""Wall clock skew between real masters: a skewed master does not lead, and the skew is reported."""

from __future__ import annotations

import re
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from coordinator.common.config.settings import RaftSettings
from coordinator.common.model import SystemClock, WallMs
from coordinator.common.model.errors import Refused
from coordinator.core.raft import RaftNode
from coordinator.local.local_cluster import LocalCluster
from tests.integration.coordinator.core.raft.test_raft_metrics import metrics_of
from tests.support.cluster import Cluster
from tests.support.faults.faketime import faketime_variables
from tests.support.raft.cluster import IDS, RaftCluster, until
from tests.support.raft.machine import MACHINE, command, times
from tests.support.waiting import wait_until

AHEAD = r"is (9\.[89]\d*|10(\.[01])?) s ahead of"
"""Matches a skew of 10 s, within the measurement error of half a round trip on a busy machine."""


class SteppedClock(SystemClock):
    """The system clock, with `step_s` added to the wall time."""

    def __init__(self) -> None:
        self.step_s = 0.0

    def wall_ms(self) -> WallMs:
        return WallMs(super().wall_ms() + round(self.step_s * 1_000))


async def test_a_leader_whose_clock_steps_transfers_leadership(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """After a 10 s step in the leader's clock, another master leads. The reason is logged once."""
    masters = RaftCluster(tmp_path, RaftSettings(), MACHINE)
    clocks = {id: SteppedClock() for id in IDS}
    masters.clocks.update(clocks)
    try:
        await masters.start()
        old = await masters.leader()
        await old.propose(command("before"))
        await until(lambda: all(_known(node) == 3 for node in masters.nodes.values()))
        clocks[old.self_id].step_s = 10.0
        await until(lambda: any(node.is_leader for node in masters.nodes.values() if node is not old))
        new = await masters.leader()
        assert new is not old
        await new.propose(command("after"))
        assert max(times(new.state)) <= time.time() * 1_000
        await until(lambda: metrics_of(old)["refuses_to_lead"] == 1)
        assert metrics_of(old)["clock_offset_seconds"] == pytest.approx(10.0, abs=0.2)
        seen = metrics_of(new)[f'peer_clock_offset_seconds{{peer="{old.self_id}"}}']
        assert seen == pytest.approx(10.0, abs=0.2)
        assert metrics_of(new)["refuses_to_lead"] == 0
        with pytest.raises(Refused, match=f"the wall clock of master {old.self_id} {AHEAD}"):
            await new.transfer_leadership(old.self_id)
        # The next clock check logs the skew. Under load, that happens after the transfer.
        await until(lambda: any("this master refuses to lead" in line for line in caplog.messages))
        clocks[old.self_id].step_s = 0.0
        await until(lambda: any("agrees with the other masters' again" in line for line in caplog.messages))
        told = [line for line in caplog.messages if "this master refuses to lead" in line]
        assert len(told) == 1
        assert re.match(f"{old.self_id}: wall clock {AHEAD} the other masters'", told[0])
        await until(lambda: metrics_of(new)[f'peer_clock_offset_seconds{{peer="{old.self_id}"}}'] < 1)
        await new.transfer_leadership(old.self_id)
    finally:
        await masters.stop()


def _known(node: RaftNode) -> int:
    stats = node.stats()
    return stats.clocks.status.known if stats is not None else 0


@pytest.fixture
def shifted(tmp_path: Path, faketime: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[LocalCluster]:
    """Start three masters, with the wall clock of m3 10 s ahead."""
    with Cluster(tmp_path, masters=3, workers=0, tests_elections=True) as cluster:
        with monkeypatch.context() as environment:
            for name, value in faketime_variables(faketime).items():
                environment.setenv(name, value)
            environment.setenv("FAKETIME", "+10s")
            cluster.start(["m3"])
        cluster.start(["m1", "m2"])
        yield cluster


@pytest.mark.full
def test_a_master_whose_clock_is_wrong_never_leads(shifted: LocalCluster) -> None:
    """A master whose clock is 10 s ahead is reported in the status and log, and is not elected even in a failover."""
    first = shifted.wait_leader()
    assert first != "m3"
    problem = f"the wall clock of master m3 {AHEAD} the other masters', so it refuses to lead: check time"
    client = shifted.client()
    wait_until(lambda: [line for line in client.status().problems if re.match(problem, line)], "m3 is named")
    found = {master.id: master for master in client.masters.list().masters}
    assert 9_500 < found["m3"].clock_offset_ms < 10_500
    assert (found["m3"].refuses_to_lead, found["m3"].clocks_known) == (True, 3)
    assert not found["m1"].clock_is_skewed
    with pytest.raises(Refused, match="wall clock of master m3"):
        client.masters.transfer("m3")
    assert client.masters.transfer("").leader_id == ({"m1", "m2"} - {first}).pop()
    shifted.kill(second := shifted.wait_leader())
    assert shifted.wait_leader(other_than=second) == first
    log = shifted.process("m3").log.read_text()
    assert log.count("this master refuses to lead") == 1
    assert "m3: became leader in term" not in log
