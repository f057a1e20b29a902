"""Metric history: downsampling, retention and recovery."""

from __future__ import annotations

import os
from array import array
from collections.abc import Iterator, Mapping
from contextlib import closing
from itertools import product
from pathlib import Path

import pytest

from coordinator.api.v1.metrics_pb2 import MetricFrame
from coordinator.common.metrics.registry import MetricScope
from coordinator.common.model.errors import BackendUnavailable
from coordinator.fleet.monitoring.frames import pack
from coordinator.fleet.monitoring.history import DAY_MS, HOUR_MS, MINUTE_MS, RAW, STEPS_MS, History

START_MS = 20_000 * DAY_MS


@pytest.fixture
def history(tmp_path: Path) -> Iterator[History]:
    with closing(History(tmp_path / "metrics")) as history:
        yield history


def write(history: History, values_by_second: Mapping[int, float]) -> None:
    history.append(pack("cluster", START_MS + 1000 * s, {"": {"demand": v}}) for s, v in values_by_second.items())


def read(history: History, step_s: int, metric: str = "demand") -> dict[int, float]:
    points = history.query(metric, "cluster", "", START_MS, START_MS + 9 * DAY_MS, step_s * 1000).get("", [])
    return {(at_ms - START_MS) // 1000: value for at_ms, value in points}


def test_steps_average_across_a_restart_and_keep_gaps(history: History) -> None:
    write(history, {0: 0.1, 10: 2.9})
    history.close()
    write(history, {50: 3, 180: 6, 3_600: 7, 3_610: 9})
    assert read(history, 10) == {0: 0.1, 10: 2.9, 50: 3, 180: 6, 3_600: 7, 3_610: 9}
    assert read(history, 60) == {0: 2, 180: 6, 3_600: 8}
    assert read(history, 3_600) == {0: 4, 3_600: 8}
    assert read(history, 60, "slots") == {}


def test_old_ranges_fall_back_to_coarser_data(history: History) -> None:
    write(history, {0: 1, 10: 3, 300_000: 5})
    assert read(history, 10) == {0: 2, 300_000: 5}


@pytest.mark.parametrize(
    ("scope", "days", "metrics"),
    [
        (
            "node",
            30,
            "cpu_percent memory_percent disk_read_rate disk_write_rate network_receive_rate network_send_rate",
        ),
        ("pool", 365, "request_rate response_time error_rate queue_depth gpt_response_time gpt_thinking_time"),
        ("cluster", 365, "gpt_tokens_per_min active_users tasks_completed"),
    ],
)
def test_retention(history: History, scope: MetricScope, days: int, metrics: str) -> None:
    """Values can be read for their whole retention period, and are deleted after it."""
    values = {"": dict.fromkeys(metrics.split(), 7)}
    for first, last, expected in ((0, days, {"": [(START_MS, 7)]}), (days + 1, days + 3, {})):
        history.append(pack(scope, START_MS + day * DAY_MS, values) for day in range(first, last + 1))
        for metric in metrics.split():
            assert history.query(metric, scope, "", START_MS, START_MS + HOUR_MS, MINUTE_MS) == expected
    assert len(history.page(scope, RAW, 0)) <= 91


@pytest.mark.parametrize("scope", ["cluster", "pool"])
@pytest.mark.parametrize(
    ("step_ms", "days", "metrics"),
    [
        (
            10_000,
            30,
            "cpu_percent memory_percent disk_read_rate disk_write_rate network_receive_rate network_send_rate",
        ),
        (10_000, 90, "request_rate response_time error_rate queue_depth"),
        (MINUTE_MS, 365, "gpt_tokens_per_min gpt_response_time gpt_thinking_time active_users tasks_completed"),
    ],
)
def test_key_metrics_keep_their_resolution(
    history: History, tmp_path: Path, scope: MetricScope, step_ms: int, days: int, metrics: str
) -> None:
    """So they do on a master that copies them. Other metrics fall back to coarser data."""
    times_ms = (0, step_ms, 3 * DAY_MS, 4 * DAY_MS, days * DAY_MS - 2 * MINUTE_MS, days * DAY_MS)
    for value, at_ms in enumerate(times_ms):
        history.append([pack(scope, START_MS + at_ms, {"": dict.fromkeys([*metrics.split(), "demand"], value)})])
    with closing(History(tmp_path / "copy")) as other:
        for each in STEPS_MS:
            other.restore(scope, each, history.page(scope, each, 0))
        for source, metric in product((history, other), [*metrics.split(), "demand"]):
            expected = [(START_MS, 0.5)] if metric == "demand" else [(START_MS, 0), (START_MS + step_ms, 1)]
            assert source.query(metric, scope, "", START_MS, START_MS + HOUR_MS, step_ms) == {"": expected}


def test_a_brief_clock_jump_neither_erases_nor_stops_the_history(history: History) -> None:
    write(history, dict.fromkeys(range(0, 6_000, 60), 1) | {10**9: 1, 10**9 + 60: 1, 6_000: 2, 6_060: 3})
    assert len(read(history, 60)) > 90
    assert read(history, 60)[6_000] == 2


def test_frames_of_another_release_are_matched_by_name(history: History) -> None:
    cells = bytes(array("f", [9, 1]))
    history.append([MetricFrame(scope="cluster", time_unix_ms=START_MS, metrics="future demand", values=cells)])
    write(history, {10: 3, 60: 5})
    assert read(history, 60) == {0: 2, 60: 5}


def test_a_corrupt_file_is_set_aside(history: History, tmp_path: Path) -> None:
    (tmp_path / "metrics").write_bytes(b"garbage" * 1_000)
    with pytest.raises(BackendUnavailable, match="not a database"):
        write(history, {0: 1})
    write(history, {10: 2})
    assert read(history, 10) == {10: 2}
    assert (tmp_path / "metrics.corrupt").exists()


@pytest.mark.skipif(os.name != "posix", reason="needs POSIX permissions")
def test_the_files_are_private(history: History, tmp_path: Path) -> None:
    write(history, {0: 1})
    assert {path.stat().st_mode & 0o077 for path in tmp_path.iterdir()} == {0}
