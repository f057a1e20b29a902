"""Check thresholds and the combined verdict."""

from __future__ import annotations

import pytest

from coordinator.common.config.sections.health import HealthSettings
from coordinator.common.runtime.health import (
    HEALTHY,
    Layer,
    LayerHealth,
    Verdict,
    combine,
    layers,
    verdict_for,
)

LAYERS = layers(HealthSettings())


def test_default_intervals_timeouts_and_thresholds() -> None:
    assert [tuple(layer) for layer in LAYERS] == [
        ("tcp", 5, 2, 3, "unhealthy"),
        ("http", 10, 5, 3, "unhealthy"),
        ("application", 30, 10, 2, "unhealthy"),
        ("dependencies", 60, 30, 1, "degraded"),
    ]


@pytest.mark.parametrize("layer", LAYERS)
def test_a_check_fails_at_its_threshold_and_recovers_after_one_success(layer: Layer) -> None:
    check = LayerHealth(layer)
    for problem in ["", *["refused"] * (layer.failure_threshold - 1)] * 2:
        check.record(problem)
        assert (check.verdict, check.interval_s) == (HEALTHY, layer.interval_s)
    check.record("refused")
    assert (check.verdict, check.interval_s) == (Verdict(layer.failed_status, (f"{layer.name}: refused",)), 5)
    check.record("")
    assert check.verdict == HEALTHY


@pytest.mark.parametrize("layer", LAYERS)
def test_failures_before_the_first_success_are_not_unhealthy(layer: Layer) -> None:
    check = LayerHealth(layer)
    assert not check.verdict.is_serving
    for _ in range(40):
        check.record("refused")
    assert check.verdict.status == ("degraded" if layer.name == "dependencies" else "starting")


def test_the_worst_status_wins_and_all_reasons_are_kept() -> None:
    verdict = combine(verdict_for("mail", "degraded"), HEALTHY, verdict_for("disk", "unhealthy"))
    assert verdict == Verdict("unhealthy", ("disk", "mail"))
