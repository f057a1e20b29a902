"""A worker's heartbeat stats, health document, Prometheus metrics and durable file writes."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

import psutil
import pytest
from prometheus_client import generate_latest

from coordinator.api.v1 import session_pb2
from coordinator.common.model import WallMs
from coordinator.common.runtime.files import read_if_exists, write_durably
from worker_agent.cluster.replication.interface import ReplicaRole as Role
from worker_agent.cluster.session.interface import Phase
from worker_agent.cluster.shards.handoff_times import HandoffTimes
from worker_agent.cluster.telemetry.health import WorkerStatus, health_document, make_registry
from worker_agent.cluster.telemetry.system import Counters, compute_metrics, read_counters

VIEW = WorkerStatus(
    worker_id="w1",
    zone="z1",
    version="0.1.0",
    phase=Phase.OPEN,
    leader_id="m1",
    lease_left_s=8.5,
    sessions_opened=2,
    generation=77,
    metrics=session_pb2.NodeMetrics(cpu_percent=45.24, memory_percent=62.1, disk_percent=34.5, open_streams=12),
    resources={"cpu_percent": 1.24, "memory_percent": 3.5},
    queue_depth=3,
    output_bytes=4_096,
    reports_pending=1,
    jobs_owned=("loop_01", "loop_02"),
    jobs_standing_by=("loop_03",),
    jobs_failing=frozenset({"loop_02", "loop_99"}),
    replicas_by_role={Role.PRIMARY: 4},
    launches_by_outcome={"failed": 1, "succeeded": 9},
)


def test_the_health_document_has_the_required_fields() -> None:
    """The health document has every field, with the worker's own CPU, memory and services."""
    assert health_document(VIEW, WallMs(1_705_314_600_999)) == (
        200,
        {
            "status": "healthy",
            "instance_id": "w1",
            "timestamp": "2024-01-15T10:30:00Z",
            "metrics": {
                "cpu_percent": 1.2,
                "memory_percent": 3.5,
                "disk_percent": 34.5,
                "active_connections": 12,
                "queue_depth": 3,
            },
            "services": {"masters": "connected", "lease": "held", "storage": "ready"},
            "loops": {"running": 2, "healthy": 1},
        },
    )


@pytest.mark.parametrize(
    ("view", "status", "word"),
    [
        (VIEW, 200, "healthy"),
        (replace(VIEW, phase=Phase.DIALING), 200, "degraded"),
        (replace(VIEW, lease_left_s=-1.0), 200, "degraded"),
        (replace(VIEW, phase=Phase.WAITING, lease_left_s=float("-inf")), 200, "degraded"),
        (replace(VIEW, storage_problem="the disk is full"), 503, "unhealthy"),
        (replace(VIEW, is_stopping=True), 503, "unhealthy"),
    ],
)
def test_the_status_follows_the_table(view: WorkerStatus, status: int, word: str) -> None:
    """The status matches each row of the table in telemetry/health.py."""
    got, document = health_document(view, WallMs(0))
    assert (got, document["status"]) == (status, word)


def test_health_document_explains_write_failures() -> None:
    """The health document of a degraded worker includes the cause of the write failures."""
    full = replace(VIEW, metrics=session_pb2.NodeMetrics(unwritable_shards=2), write_problem="shard 3: no space left")
    _, document = health_document(full, WallMs(0))
    assert document["status"] == "degraded"
    assert document["services"]["storage"] == "2 shards are unwritable: shard 3: no space left"


def test_metrics_mirror_the_worker_status() -> None:
    """The metrics mirror the worker's status. An expired lease is exported as 0, not as a negative value."""
    text = generate_latest(make_registry(lambda: replace(VIEW, lease_left_s=float("-inf")))).decode()
    for line in (
        'coordinator_worker_build_info{id="w1",version="0.1.0",zone="z1"} 1.0',
        "coordinator_worker_session_open 1.0",
        "coordinator_worker_sessions_opened_total 2.0",
        "coordinator_worker_lease_left_seconds 0.0",
        "coordinator_worker_assignment_generation 77.0",
        'coordinator_worker_replicas{role="primary"} 4.0',
        'coordinator_worker_replicas{role="joining"} 0.0',
        'coordinator_worker_jobs{rank="owner"} 2.0',
        'coordinator_worker_launches_total{state="failed"} 1.0',
        "coordinator_worker_launches_waiting 3.0",
        "coordinator_worker_launch_output_bytes 4096.0",
    ):
        assert line in text.splitlines()


def test_handoff_pause_lasts_until_the_next_primary_responds() -> None:
    """A handoff that returns to this worker also counts. A shard that is reopened or never paused does not."""
    times = HandoffTimes()
    for now_s, shard_id, state in (
        (1.0, 1, "serving"), (2.0, 1, "handing_off"), (2.01, 1, "handed_off"), (2.02, 1, "following"),
        (9.0, 1, "following"),
        (3.0, 2, "handing_off"), (7.0, 2, "opening"), (3.0, 3, "handing_off"), (3.01, 3, "recovering"),
        (10.0, 3, "serving"),
    ):  # fmt: skip
        times.note(now_s, shard_id, state)
    assert [(bound, count) for bound, count in times.buckets if bound in ("0.015", "0.025", "5.0", "+Inf")] == [
        ("0.015", 0), ("0.025", 1), ("5.0", 1), ("+Inf", 2)
    ]  # fmt: skip
    text = generate_latest(make_registry(lambda: replace(VIEW, handoffs=times))).decode()
    assert 'coordinator_worker_handoff_seconds_bucket{le="0.025"} 1.0' in text
    assert "coordinator_worker_handoff_seconds_sum 7.02" in text


def test_heartbeat_metrics_combine_both_kinds_of_sample() -> None:
    """CPU and memory are the higher of the host's and the instance's use; rates come from the resource sample."""
    before = Counters(cpu_busy_s=5.0, cpu_total_s=100.0)
    after = Counters(cpu_busy_s=6.0, cpu_total_s=104.0, memory_percent=50.0, resident_memory_bytes=123)
    resources = {"cpu_percent": 10.0, "memory_percent": 70.0, "network_receive_rate": 2_000.0, "disk_write_rate": 1.0}
    made = compute_metrics(before, after, resources)
    assert (made.cpu_percent, made.memory_percent, made.resident_memory_bytes) == (25.0, 70.0, 123)
    assert (made.network_received_bytes_per_s, made.disk_write_bytes_per_s) == (2_000.0, 1.0)


def test_cpu_use_is_never_negative_nor_divided_by_zero() -> None:
    """A counter that was reset, or two equal readings, give 0."""
    high = Counters(cpu_busy_s=9.0, cpu_total_s=9.0)
    assert compute_metrics(high, high, {}).cpu_percent == 0.0
    assert compute_metrics(high, Counters(), {}).cpu_percent == 0.0
    assert compute_metrics(high, Counters(cpu_total_s=10.0), {}).cpu_percent == 0.0


def test_real_resource_sample_is_plausible() -> None:
    """A real reading has plausible values."""
    counters = read_counters(psutil.Process())
    assert 0 < counters.memory_percent <= 100
    assert 0 < counters.cpu_busy_s < counters.cpu_total_s
    assert counters.resident_memory_bytes > 1 << 20


def test_file_is_replaced_atomically(tmp_path: Path) -> None:
    """A write leaves the new content and no temporary file. A missing file reads as None."""
    path = tmp_path / "assignment.bin"
    assert read_if_exists(path) is None
    write_durably(path, b"one")
    write_durably(path, b"two")
    assert read_if_exists(path) == b"two"
    assert [entry.name for entry in tmp_path.iterdir()] == ["assignment.bin"]


def test_a_write_that_fails_leaves_the_old_file(tmp_path: Path) -> None:
    """When the new content cannot be written the old one is still there."""
    path = tmp_path / "assignment.bin"
    write_durably(path, b"one")
    (tmp_path / "assignment.bin.new").mkdir()
    with pytest.raises(OSError, match=r"assignment\.bin\.new"):
        write_durably(path, b"two")
    assert read_if_exists(path) == b"one"
