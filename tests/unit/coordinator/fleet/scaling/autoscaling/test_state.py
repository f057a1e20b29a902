"""Replicated scaling state, remediation requests, settings and the forecast's inputs."""

import math
from dataclasses import replace

import pytest

from coordinator.api.v1.scaling_types_pb2 import DeletePoolScale, ScalePool, SetScalingPaused
from coordinator.common.config.loader import parse, render
from coordinator.common.config.sections.scaling import PoolScalingSettings, ScalingRule, ScalingSettings
from coordinator.common.model.errors import ConfigError, Refused
from coordinator.core.machine.snapshot import decode_snapshot, encode_snapshot
from coordinator.fleet.scaling.autoscaling.machine import POOL_SCALES
from coordinator.fleet.scaling.autoscaling.model import DECISIONS_KEPT, Decision
from coordinator.fleet.scaling.autoscaling.prediction import Predictor, trusted_slots
from coordinator.fleet.scaling.autoscaling.requests import plan_scale_out
from coordinator.local.local_cluster import make_config
from tests.support.drivers.machine import MachineDriver


def resize(size: int, revision: int | None = None) -> ScalePool:
    decision = Decision(0, 0, size, size, "tracking", "test", inputs=(("slots", 1.5),))
    return ScalePool(pool="gpt", expected_revision=revision, decision=decision.to_proto())


@pytest.fixture
def driver() -> MachineDriver:
    driver = MachineDriver()
    driver.accept(scale_pool=resize(0, 0))
    return driver


def test_a_decision_applies_once(driver: MachineDriver) -> None:
    """A second leader's decision on the same revision is refused, and so is one that a pause overtook."""
    driver.accept(scale_pool=resize(3, 1))
    assert POOL_SCALES.of(driver.state)["gpt"].scaled_out_ms == driver.time_ms
    driver.refuse(scale_pool=resize(4, 1))
    driver.accept(set_scaling_paused=SetScalingPaused(pool="gpt", paused=True))
    driver.refuse(scale_pool=resize(4, 2))
    driver.accept(delete_pool_scale=DeletePoolScale(pool="gpt"))
    driver.refuse(scale_pool=resize(4, 3))


def test_history_is_bounded_and_survives_a_snapshot(driver: MachineDriver) -> None:
    """Cooldowns and decisions are restored exactly."""
    for number in range(DECISIONS_KEPT + 5):
        driver.accept(scale_pool=resize(number % 7))
    assert len(POOL_SCALES.of(driver.state)["gpt"].decisions) == DECISIONS_KEPT
    assert POOL_SCALES.of(decode_snapshot(encode_snapshot(driver.state))) == POOL_SCALES.of(driver.state)


def test_a_remediation_obeys_the_limits(driver: MachineDriver) -> None:
    """Repeated requests do not add up."""

    def plan(after_s: int = 0, pool: str = "gpt", instances_max: int = 3) -> tuple[int, str]:
        settings = PoolScalingSettings(pool, instances_max=instances_max)
        decision = plan_scale_out(
            settings, driver.state, driver.time_ms + after_s * 1_000, reason="CPU", metrics={}, symptom="cpu_percent"
        )
        return decision.after, decision.limit

    assert plan() == (1, "")
    driver.accept(scale_pool=resize(1))
    assert plan() == (1, "scale-out cooldown")
    assert plan(100) == (1, "instances not ready")
    assert plan(100, instances_max=1) == (1, "maximum")
    with pytest.raises(Refused, match="not autoscaled"):
        plan(pool="other")


@pytest.mark.parametrize(
    ("options", "error"),
    [
        ('rules.hot.when = "slots > 1 and cpu_percnt > 5"', "column 15: unknown metric 'cpu_percnt'"),
        ('rules.emergency.when = "slots > 1"', "reserved name"),
        ('disabled_rules = ["cpu"]', "unknown rule 'cpu'"),
        ("instances_min = 101", "must be at most 100"),
    ],
)
def test_invalid_settings_are_refused(options: str, error: str) -> None:
    """The error names the line and the mistake."""
    with pytest.raises(ConfigError, match=f"cluster.toml:2: .*{error}"):
        parse(f"[scaling.pools.gpt]\n{options}\n{render(make_config(1, 0))}", "cluster.toml")


def test_settings_survive_rendering() -> None:
    """An empty table still enables its pool."""
    pools = PoolScalingSettings("a"), PoolScalingSettings("b", rules=(ScalingRule("slow", "wait_time > 1s"),))
    config = replace(make_config(1, 0), scaling=ScalingSettings(pools))
    assert parse(render(config), "cluster.toml") == config


def test_only_a_proven_forecast_of_current_history_is_trusted() -> None:
    """A wave is predicted 15 minutes ahead. Short, outdated and flat histories give nothing to act on."""
    wave = [(minute * 60_000, 50 + 40 * math.sin(minute / 20)) for minute in range(1_000)]

    def predict(history: list[tuple[int, float]]) -> float | None:
        return trusted_slots(Predictor(PoolScalingSettings()).predict(history, 900 * 60_000))

    assert predict(wave[:900]) == pytest.approx(wave[914][1], abs=3)
    assert predict(wave[800:900]) is None
    assert predict(wave[:800]) is None
    assert predict([(at_ms, 5.0) for at_ms, _ in wave[:900]]) is None
