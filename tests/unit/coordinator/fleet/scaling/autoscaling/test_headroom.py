"""Headroom follows the variance of the load, the start-up time and the SLA."""

import math
import random
from dataclasses import replace

import pytest

from coordinator.common.config.sections.scaling import PoolScalingSettings
from coordinator.fleet.scaling.autoscaling.measuring.headroom import DEVIATIONS, BurstMeter
from coordinator.fleet.scaling.autoscaling.simulation.model import Workload, simulate_policy
from coordinator.fleet.scaling.autoscaling.simulation.policies import make_policy
from coordinator.fleet.scaling.autoscaling.simulation.score import PolicyScore
from coordinator.fleet.scaling.autoscaling.simulation.trace import Trace

SETTINGS = PoolScalingSettings()
BURSTS = ([20.0] * 20 + [200.0] * 4) * 30
"""An hour with 20 s of ten times the load every two minutes. The mean is 50."""
BOTH_POOLS = pytest.mark.parametrize("workload", [Workload(), Workload(slots=10)], ids=["elastic", "named slots"])


def simulate(values: list[float], workload: Workload, policy: str = "tracking") -> PolicyScore:
    return simulate_policy(Trace(0, 5, values), make_policy(policy, SETTINGS), SETTINGS, workload)


@pytest.mark.parametrize("mean", [100, 10_000])
def test_poisson_load_gets_the_square_root(mean: int) -> None:
    """A hundred times the load needs ten times the spare slots."""
    rng, meter = random.Random(1), BurstMeter(900, 0)
    spares = [
        meter.add(now_s, rng.gauss(mean, math.sqrt(mean)), mean, lead_s=30, sla_s=0).spare for now_s in range(2_000)
    ]
    assert spares[-1] == pytest.approx(DEVIATIONS * math.sqrt(mean), rel=0.1)


@BOTH_POOLS
def test_recurring_bursts_find_their_instances_ready(workload: Workload) -> None:
    """The pool learns a size and keeps it."""
    ours, hpa = (simulate(BURSTS, workload, policy) for policy in ("tracking", "hpa"))
    assert ours.overloaded_share < hpa.overloaded_share / 2
    assert ours.sla_share > hpa.sla_share
    assert ours.changes <= hpa.changes


@BOTH_POOLS
def test_a_patient_class_needs_fewer_instances(workload: Workload) -> None:
    """Its bursts wait, within the SLA."""
    values = ([20.0] * 10 + [120.0]) * 60 + [20.0] * 10
    urgent, patient = (simulate(values, replace(workload, sla_s=sla_s)) for sla_s in (0.2, 300))
    assert patient.instance_hours < urgent.instance_hours
    assert patient.sla_share == 1


def test_a_slow_start_needs_more_headroom() -> None:
    """A swell of ten minutes is followed by instances that start at once, but not by those that take five minutes."""

    def spare(lead_s: float) -> float:
        meter, loads = BurstMeter(900, 0), [100 + 50 * math.sin(now_s / 100) for now_s in range(2_000)]
        return [meter.add(now_s, load, load, lead_s=lead_s, sla_s=2).spare for now_s, load in enumerate(loads)][-1]

    assert spare(300) > 10 * spare(10)


@pytest.mark.parametrize(("load", "minutes", "size"), [(0, 11, 1), (20, 21, 3)])
@BOTH_POOLS
def test_headroom_ends_with_the_bursts(workload: Workload, load: float, minutes: int, size: int) -> None:
    """An idle pool drops it sooner than a calm one."""
    assert simulate(BURSTS + [load] * 12 * minutes, workload).points[-1].instances == size


@BOTH_POOLS
def test_a_step_is_not_a_burst(workload: Workload) -> None:
    """The pool settles at the target."""
    assert simulate([70.0] * 100 + [140.0] * 100, replace(workload, startup_s=0)).points[-1].instances <= 22
