"""A worker's resource and handler metrics."""

from __future__ import annotations

import math
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from coordinator.api.v1.session_pb2 import Heartbeat
from coordinator.common.metrics.registry import METRICS, Subject
from coordinator.common.model.clock import ManualClock
from tests.support.fakes.dispatcher import IdleDispatcher
from worker_agent.base import metrics
from worker_agent.base.process.cgroup_limits import read_limits
from worker_agent.cluster.telemetry.histograms import HistogramReporter
from worker_agent.cluster.telemetry.recorded import THIS_NODE, RecordedMetrics
from worker_agent.cluster.telemetry.reporter import MetricsReporter
from worker_agent.cluster.telemetry.resources import ResourceSampler

LIMIT_BYTES = 1 << 30


def write(path: Path, content: object) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(f"{content}\n")


@pytest.mark.parametrize(
    ("groups", "files"),
    [
        ("0::/", {"cpu.max": "50000 100000", "memory.max": LIMIT_BYTES}),
        (
            "0::/a/b",
            {"a/b/cpu.max": "max 100", "a/cpu.max": "50 100", "a/b/memory.max": LIMIT_BYTES, "a/memory.max": "max"},
        ),
        (
            "4:memory:/docker/1\n2:cpu,cpuacct:/docker/1\n0::/",
            {"cpu/cpu.cfs_quota_us": 50, "cpu/cpu.cfs_period_us": 100, "memory/memory.limit_in_bytes": LIMIT_BYTES},
        ),
    ],
    ids=["v2 container", "v2 nested", "v1 container"],
)
def test_percentages_are_relative_to_cgroup_limits(tmp_path: Path, groups: str, files: dict[str, object]) -> None:
    write(tmp_path / "proc/self/cgroup", groups)
    assert read_limits(tmp_path) == (math.inf, math.inf)
    for name, content in files.items():
        write(tmp_path / "sys/fs/cgroup" / name, content)
    assert read_limits(tmp_path) == (0.5, LIMIT_BYTES)
    sampler = ResourceSampler(tmp_path, tmp_path)
    assert "cpu_percent" not in sampler.sample(0)
    values = sampler.sample(100)
    assert values["cpu_percent"] == pytest.approx(200 * values["cpu_cores_used"])
    of_limit_percent = min(100, 100 * values["memory_bytes"] / LIMIT_BYTES)
    assert of_limit_percent <= values["memory_percent"] <= 1.5 * of_limit_percent  # Children cannot use the reserve.
    assert all(METRICS[name].source == "system" for name in values)


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux credits the parent with a child's CPU time")
def test_a_child_that_lives_between_two_samples_counts(tmp_path: Path) -> None:
    sampler = ResourceSampler(tmp_path)
    sampler.sample(0)
    subprocess.run([sys.executable, "-c", "import time\nwhile time.process_time() < 0.3: pass"], check=True)
    assert sampler.sample(1)["cpu_cores_used"] >= 0.25


def test_missing_sources_and_reset_counters_are_no_data(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(psutil, "disk_io_counters")
    sampler = ResourceSampler(tmp_path / "missing", tmp_path)
    for now_s, (counters, expected) in enumerate([("1000 5", None), ("2000 25", 2), ("10 0", None)]):
        write(tmp_path / "proc/net/snmp", f"Tcp: OutSegs RetransSegs\nTcp: {counters}")
        values = sampler.sample(now_s)
        assert values.get("packet_loss") == expected
        assert "memory_bytes" in values
        assert not [name for name in values if name.startswith("disk")]


def test_recorded_rates_fall_to_zero_and_means_to_no_data() -> None:
    metrics.drain()
    for value in (100, 300, math.nan, -1):
        metrics.record("gpt_thinking_time", value)
    recorded = RecordedMetrics(0)
    recorded.add([*metrics.drain(), ("gpt", "gpt_tokens_per_min", 50, 1)])
    recorded.set_gauges("crashing", [("gpt", "gpt_calls_unanswered", 2)])
    assert recorded.samples(30)[Subject("pool", "gpt")].values == {"gpt_tokens_per_min": 100, "gpt_calls_unanswered": 2}
    assert recorded.thinking_ms == 200
    recorded.set_gauges("crashing", [])
    assert recorded.samples(91)[THIS_NODE].values == {"gpt_tokens_per_min": 0}


def test_samples_are_repeated_only_for_a_new_session() -> None:
    reporter = MetricsReporter(
        ManualClock(), RecordedMetrics(0), IdleDispatcher(), lambda: 0, lambda: 0, HistogramReporter(ManualClock(), [])
    )
    for sequence in (1, 2, 1):
        reporter.on_heartbeat(heartbeat := Heartbeat(sequence=sequence))
        assert bool(heartbeat.samples) == (sequence == 1)
