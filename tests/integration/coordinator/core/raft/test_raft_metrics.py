"""Prometheus metrics for Raft, from real masters over real sockets."""

from __future__ import annotations

import asyncio
import re
from dataclasses import replace
from pathlib import Path

from prometheus_client import CollectorRegistry, generate_latest

from coordinator.core.raft import RaftNode
from coordinator.core.raft.stats import DurationHistogram, message_type
from coordinator.server.telemetry import raft_metrics
from coordinator.server.telemetry.raft_metrics import RaftMetrics
from tests.support.cluster import RELAXED_RAFT
from tests.support.raft.cluster import cluster, until
from tests.support.raft.machine import command


def metrics_of(raft: RaftNode) -> dict[str, float]:
    """Return all samples, keyed by name and labels."""
    registry = CollectorRegistry()
    registry.register(RaftMetrics(raft))
    lines = generate_latest(registry).decode().splitlines()
    samples = (line.rpartition(" ") for line in lines if not line.startswith("#"))
    return {name.removeprefix("coordinator_"): float(value) for name, _, value in samples}


async def test_metrics_reflect_activity(tmp_path: Path) -> None:
    """After some commits, the leader reports its lease, syncs, messages and followers. A stopped follower lags."""
    async with cluster(tmp_path, replace(RELAXED_RAFT, snapshot_entries=10)) as masters:
        leader = await masters.leader()
        for number in range(30):
            await leader.propose(command(f"c{number}"))
        await masters.agree()
        await until(lambda: metrics_of(leader)["snapshot_index"] > 0)
        found = metrics_of(leader)
        status = leader.status()
        assert found["last_index"] == status.commit_index == status.applied_index
        assert (found["commit_lag"], found["apply_lag"], found["has_lease"]) == (0, 0, 1)
        assert found["elections_total"] >= 1
        assert found["pre_votes_total"] >= 1
        assert found["journal_sync_seconds_count"] == found['journal_sync_seconds_bucket{le="+Inf"}'] >= 10
        assert found["journal_sync_seconds_sum"] > 0
        assert found['peer_messages_total{direction="sent",type="append_entries"}'] >= 30
        assert found['peer_messages_total{direction="received",type="next_node_idx"}'] >= 30
        assert found["snapshot_bytes"] == (tmp_path / leader.self_id / "snapshot").stat().st_size
        assert 0 <= found["snapshot_age_seconds"] < 60
        waiting = [asyncio.create_task(leader.propose(command(f"w{number}"))) for number in range(7)]
        await asyncio.sleep(0)
        assert metrics_of(leader)["proposals_in_flight"] == len(waiting)
        await asyncio.gather(*waiting)
        assert metrics_of(leader)["proposals_in_flight"] == 0
        gone, stays = await masters.followers()
        queued = {name for name in found if name.startswith("peer_queued_bytes")}
        assert queued == {f'peer_queued_bytes{{peer="{one.self_id}"}}' for one in (gone, stays)}
        assert not any(name.startswith("peer_lag") for name in metrics_of(stays))
        await masters.stop(gone.self_id)
        for number in range(5):
            await leader.propose(command(f"d{number}"))
        await until(lambda: metrics_of(leader)[f'peer_lag{{peer="{stays.self_id}"}}'] == 0)
        assert metrics_of(leader)[f'peer_lag{{peer="{gone.self_id}"}}'] >= 5
        await masters.start(gone.self_id)
        await masters.leader()
    assert metrics_of(leader) == {}


async def test_module_docstring_lists_every_metric(tmp_path: Path) -> None:
    """The table in the raft_metrics module docstring lists exactly the exported metrics."""
    async with cluster(tmp_path, replace(RELAXED_RAFT, snapshot_entries=2)) as masters:
        leader = await masters.leader()
        await leader.propose(command("one"))
        await leader.propose(command("two"))
        await until(lambda: metrics_of(leader)["snapshot_index"] > 0)
        told = {re.sub(r"(?<=seconds)_(bucket|count|sum)$", "", name.split("{")[0]) for name in metrics_of(leader)}
    documented = re.findall(r"^    (\w+) +(?:gauge|counter|histogram) ", raft_metrics.__doc__ or "", re.MULTILINE)
    assert sorted(documented) == sorted(told)


def test_buckets_add_up() -> None:
    """Buckets are cumulative and include their bound. A value above all bounds counts only in +Inf."""
    durations = DurationHistogram((0.1, 1.0))
    for seconds in (0.05, 0.1, 0.5, 7.0):
        durations.observe(seconds)
    assert durations.buckets() == [("0.1", 2), ("1.0", 3), ("+Inf", 4)]
    assert durations.sum_s == 7.65


def test_chunks_are_distinguished_from_appends() -> None:
    """PySyncObj gives snapshot chunks and appends the same message type, but the metrics distinguish them."""
    assert message_type({"type": "append_entries", "entries": []}) == "append_entries"
    assert message_type({"type": "append_entries", "serialized": None}) == "install_snapshot"
