"""Capacity levels and plans, and the commands that need no cluster."""

from __future__ import annotations

import math
from pathlib import Path

import pytest

from coordinator.cli import main
from coordinator.common.model.errors import InvalidRequest
from coordinator.fleet.monitoring import capacity


@pytest.mark.parametrize(
    ("metric", "thresholds"),
    [
        ("cpu_percent", (70, 85, 95)),
        ("memory_percent", (75, 90, 95)),
        ("disk_percent", (80, 90, 95)),
        ("queue_depth", (50, 100, 200)),
        ("task_latency", (1_000, 3_000, 5_000)),
        ("error_rate", (1, 5, 10)),
        ("gpt_latency", (2_000, 5_000, 10_000)),
    ],
)
def test_a_level_starts_above_its_threshold(metric: str, thresholds: tuple[int, ...]) -> None:
    levels = [capacity.assess({metric: each + extra}).level for each in thresholds for extra in (0, 0.1)]
    assert levels == ["ok", "warning", "warning", "critical", "critical", "emergency"]


def test_no_data_is_not_ok() -> None:
    assert {(each.level, each.HasField("value")) for each in capacity.assess({}).indicators} == {("no data", False)}


def test_the_model_and_the_growth_table() -> None:
    assert [capacity.plan(users).instances for users in (0, 1, 10, 11, 100, 500)] == [0, 2, 3, 5, 30, 150]
    assert capacity.plan(250, 1.1).instances == 55
    assert [(p.timeline, p.users, p.instances, p.cpu_cores, p.memory_gb, p.disk_gb) for p in capacity.growth()] == [
        ("Month 1", 10, 3, 9, 24, 30),
        ("Month 3", 50, 10, 30, 80, 100),
        ("Month 6", 100, 20, 60, 160, 200),
        ("Month 12", 250, 50, 150, 400, 500),
        ("Year 2", 500, 100, 300, 800, 1_000),
    ]


@pytest.mark.parametrize(("users", "peak"), [(-1, 1), (10**30, 1), (1, 0), (1, math.nan), (1, math.inf)])
def test_invalid_loads_are_refused(users: int, peak: float) -> None:
    with pytest.raises(InvalidRequest):
        capacity.plan(users, peak)


@pytest.mark.parametrize(
    ("command", "status", "expected"),
    [
        (
            "capacity plan --users 100 --formula",
            0,
            "Instances 30 CPU cores 90 Memory (GB) 240 Disk (GB) 300 Network (Mbit/s) 3000",
        ),
        ("capacity plan --users 100", 0, "For 100 users at the peak, run 3 workers with 2 cores"),
        ("capacity plan --users 100 --formula", 0, "The rule of thumb"),
        ("capacity plan --users 100 --formula", 0, "Year 2 500 100 300 800 1000"),
        ("metrics list", 0, "cpu_percent % pool,node"),
        ("metrics list -o yaml", 0, "name: cpu_percent"),
        ("metrics query demnad", 1, "did you mean demand?"),
        ("metrics show --pool a --node b", 2, "cannot be combined"),
    ],
)
def test_commands_without_a_cluster(
    command: str, status: int, expected: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main.run(["--config", str(tmp_path / "missing.toml"), *command.split()]) == status
    assert expected in " ".join("".join(capsys.readouterr()).split())


@pytest.mark.parametrize(
    ("handler_rate", "in_a_row", "level"), [(0, 1, "warning"), (100, 0, "emergency"), (0, 3, "emergency")]
)
def test_an_error_rate_is_only_a_warning_until_failures_repeat(handler_rate: int, in_a_row: int, level: str) -> None:
    values = {"error_rate": 100, "handler_error_rate": handler_rate, "consecutive_failures": in_a_row}
    assert capacity.assess(values).level == level
