"""Trace files, the simulation's model, and `clusterctl scale simulate`."""

import json
import math
import random
from dataclasses import replace
from pathlib import Path
from statistics import fmean

import matplotlib.font_manager  # noqa: F401  # Its first import runs fc-list, which a test here may not do.
import pytest

from coordinator.cli import main
from coordinator.common.config.sections.scaling import PoolScalingSettings, ScalingRule
from coordinator.fleet.scaling.autoscaling.deciding.inputs import ScalingInputs
from coordinator.fleet.scaling.autoscaling.simulation.forecasts import simulate_forecasts
from coordinator.fleet.scaling.autoscaling.simulation.model import Workload, simulate_policy
from coordinator.fleet.scaling.autoscaling.simulation.policies import POLICIES, make_policy
from coordinator.fleet.scaling.autoscaling.simulation.trace import Trace, read_trace

SETTINGS = PoolScalingSettings()
BOTH_POOLS = pytest.mark.parametrize("workload", [Workload(), Workload(slots=10)], ids=["elastic", "named slots"])


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "load.csv"


@pytest.mark.parametrize(
    "text",
    [
        "timestamp,gpt\n0,1\n60,2\n180,4\n",
        '{"value": 1, "time": 0}\n\n{"time": 60, "value": 2}\n{"time": 120}\n{"time": 180, "value": 4}',
        "0,1\n60,2\n120,\n\n180,4",
        "time,load\n1700000000000,1\n1700000060000,2\n1700000180000,4\n",
        '\ufeff"Time","Value",Label\r\n2025-01-01T00:00Z,"1",0\r\n2025-01-01 00:01,2,0\r\n2025-01-01T01:03+01:00,4,0',
    ],
)
def test_series_formats(path: Path, text: str) -> None:
    """Exported history and common CSV dialects give the same series, with its gap."""
    path.write_bytes(text.encode())
    trace = read_trace(path)
    assert trace.step_s == 60
    assert trace.values == pytest.approx([1, 2, math.nan, 4], nan_ok=True)


def test_a_request_log_keeps_its_work(path: Path) -> None:
    """Each request occupies one slot for the service time. Rows need not be sorted."""
    path.write_text("time,user,tokens\n2.5,ann,7\n0,bob,9\n2.5,ann,1\n")
    assert read_trace(path, service_s=10).values == [2, 3, 1]
    path.write_text("".join(f'{{"ids": [1], "n": 2, "time": {at_ms}}}\n' for at_ms in (2_500, 0, 2_500)))
    assert read_trace(path, service_s=10, time_format="milliseconds").values == [2, 3, 1]


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ("", "1: a trace needs at least two rows"),
        ("t,v\n0,1\n\nnoon,2\n", "4: invalid time 'noon'"),
        *((f"t,v\n0,1\n60,{value}\n", "3: invalid load") for value in ("many", "-1", "inf")),
        *(('{"time": 0}\n' + line, "2: invalid JSON Lines") for line in ("{", "[1]")),
        ('{"time": 0}\n{"user": "ann"}', "2: invalid time ''"),
        ("t,v\n0,1\n60\n", "3: expected 2 columns"),
        ('t,v\n0,1\n60,"2', "3: invalid CSV"),
        ("t,v\n60,1\n0,1\n120,1\n", "3: time '0' repeats or is out of order"),
        ("t,v\n0,1\n1700000000,1\n", "3: time '1700000000' is over a year"),
        ("t,v\n0,\n60,\n", "2: column 'v' has no values"),
        ("t,gpt,tts\n0,1,2\n60,1,2\n", "1: choose one of gpt, tts"),
    ],
)
def test_a_malformed_trace_names_its_line(
    path: Path, capsys: pytest.CaptureFixture[str], text: str, error: str
) -> None:
    """The command fails with one error."""
    path.write_text(text)
    assert main.run(["scale", "simulate", str(path)]) == 1
    assert capsys.readouterr().err.startswith(f"error: {path}:{error}")


@BOTH_POOLS
def test_the_model_matches_a_hand_calculation(workload: Workload) -> None:
    """Five excess slots queue up for 5 s of detection and 30 s of start-up, and take as long to clear."""

    class SecondInstance:
        def size(self, current: int, seen: ScalingInputs) -> int:
            return 2 if seen.metrics["queue_depth"] else current

    workload = replace(workload, startup_s=30, service_s=1)
    outcome = simulate_policy(Trace(0, 100, [7, 15]), SecondInstance(), SETTINGS, workload)
    assert outcome.backlog_max == 5 * 35
    assert outcome.instance_hours * 3_600 == pytest.approx(200 + 95)
    assert (outcome.in_band_share, outcome.overloaded_share) == (130 / 200, 65 / 200)
    # A task waits over 2 s behind more than 20 others, and later 40: from second 4 to second 62 of the overload.
    assert outcome.sla_share == pytest.approx(1 - 58 * 15 / 2_200, abs=0.002)


@pytest.mark.parametrize("service_s", [1, 5], ids=["computing", "chat"])
def test_an_elastic_pool_meets_a_rise_with_random_arrivals(service_s: int) -> None:
    """A task takes half a second of CPU time, however long it runs. That needs 4.5 instances."""
    rng = random.Random(1)
    rates = [0.63] * 120 + [6.3] * 600
    arrivals = [sum(rng.random() < rate / 100 for _ in range(100)) for rate in rates]
    running = [sum(arrivals[max(0, second - service_s) : second]) for second in range(len(arrivals))]
    trace = Trace(0, 1, running)
    workload = Workload(startup_s=20, service_s=service_s, tasks_by_cpu=service_s / 0.5)
    outcome = simulate_policy(trace, make_policy("tracking", SETTINGS), SETTINGS, workload)
    assert outcome.points[120 + 40].instances >= 4
    assert outcome.instances_max <= 6
    assert 60 <= fmean(point.utilization_percent for point in outcome.points[-300:]) <= 80


@BOTH_POOLS
def test_hpa_has_its_tolerance_and_stabilization(workload: Workload) -> None:
    """It ignores 76%, follows 98%, and shrinks five minutes after the load."""
    outcome = simulate_policy(Trace(0, 600, [70, 76, 97, 34]), make_policy("hpa", SETTINGS), SETTINGS, workload)
    sizes = {point.time_s: point.instances for point in outcome.points}
    assert [sizes[time_s] for time_s in (1_195, 1_795, 2_080, 2_130)] == [10, 14, 14, 5]


@pytest.mark.parametrize(("busy_minutes", "size"), [(1, 1), (4, 2)])
def test_rules_see_their_windows(busy_minutes: int, size: int) -> None:
    """A five-minute mean ignores a short spike and follows a longer one, as it does on a cluster."""
    rule = ScalingRule("sustained", "avg(busy_slots, 5m) > 4", for_s=0)
    settings = PoolScalingSettings(instances_max=2, rules=(rule,))
    trace = Trace(0, 60, [1.0] * 20 + [6.0] * busy_minutes + [1.0])
    assert simulate_policy(trace, make_policy("rules", settings), settings, Workload()).instances_max == size


@BOTH_POOLS
def test_forecasts_prevent_overload_without_seeing_the_future(workload: Workload) -> None:
    """An hourly peak is learned, and changing later values changes no earlier forecast."""
    values = [100.0 if minute % 60 >= 50 else 30.0 for minute in range(600)]
    trace = Trace(0, 60, values)
    forecasts = simulate_forecasts(trace, SETTINGS)
    assert simulate_forecasts(Trace(0, 60, [*values[:400], 999]), SETTINGS) == forecasts[:401]
    reactive, predictive = (
        simulate_policy(trace, make_policy("tracking", SETTINGS), SETTINGS, workload, each) for each in ([], forecasts)
    )
    assert predictive.overloaded_share < reactive.overloaded_share


def test_simulate_compares_policies_and_draws(path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """It needs no cluster, and applies --peak and --max."""
    path.write_text("".join(f"{minute * 60},{minute}\n" for minute in range(30)))
    command, chart = ["scale", "simulate", str(path), "--peak", "8", "--max", "9"], path.with_suffix(".svg")
    assert main.run([*command, "-o", "json"]) == 0
    outcomes = json.loads(capsys.readouterr().out)
    assert {name: each["instances_max"] for name, each in outcomes.items()} == dict.fromkeys(POLICIES, 9)
    assert main.run([*command, "--policy", "rules", "--plot", str(chart)]) == 0
    assert "IN SLA" in capsys.readouterr().out
    assert "rules: " in chart.read_text()


def test_simulate_sizes_an_elastic_pool_by_cpu_time(path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """280 tasks of 4 s each use 7 cores. Named slots decide instead, and must not promise more than the cores give."""
    path.write_text("0,280\n600,280\n")
    command = ["scale", "simulate", str(path), "--service-s", "4", "--cpu-s", "0.1", "--cores", "2", "-o", "json"]
    for slots, size in (([], 5), (["--slots", "20"], 20)):
        assert main.run([*command, *slots]) == 0
        assert json.loads(capsys.readouterr().out)["tracking"]["instances_max"] == size
    assert main.run([*command, "--slots", "81"]) == 2
    assert "80 such tasks use up an instance's cores" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("options", "problem"),
    [(["--cores", "2"], "--cores needs --cpu-s"), (["--service-s", "0.5", "--cpu-s", "5"], "cannot use 5 s")],
)
def test_simulate_refuses_a_cpu_time_that_is_missing_or_impossible(
    path: Path, capsys: pytest.CaptureFixture[str], options: list[str], problem: str
) -> None:
    """Either would give a wrong size without a word."""
    path.write_text("0,280\n600,280\n")
    assert main.run(["scale", "simulate", str(path), *options]) == 2
    assert problem in capsys.readouterr().err


def test_simulate_warns_about_metrics_that_it_lacks(path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """Only a configured rule that needs such a metric is reported."""
    path.write_text("0,1\n60,2\n")
    config = path.with_name("cluster.toml")
    config.write_text(
        '[masters.m1]\ngrpc_address = "127.0.0.1:1"\npeer_address = "127.0.0.1:2"\nhttp_address = "127.0.0.1:3"\n'
        '[scaling.pools.gpt.rules.slow]\nwhen = "response_time > 2s or queue_depth > 5"\n'
        '[scaling.pools.gpt.rules.waiting]\nwhen = "wait_time > 2s"\n'
    )
    assert main.run(["--config", str(config), "scale", "simulate", str(path), "--pool", "gpt"]) == 0
    assert capsys.readouterr().err == "warning: the simulation has no data for response_time, which rule slow uses\n"
