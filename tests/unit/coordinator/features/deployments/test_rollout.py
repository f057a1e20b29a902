"""What the status says when an app's instances differ."""

from __future__ import annotations

from coordinator.api.v1.release_pb2 import ROLLOUT_STATE_SERVING, AppReport, InstanceRollout, Release
from coordinator.features.deployments.rollout import MIXED_VERSIONS_MS_MAX, find_differences

APP = "shop:app"


def warnings_for(*reports: AppReport, now_ms: int = 0) -> str:
    instances = [
        InstanceRollout(id=f"w{number}", state=ROLLOUT_STATE_SERVING, report=report)
        for number, report in enumerate(reports, 1)
    ]
    return "\n".join(find_differences(APP, Release(), instances, now_ms=now_ms))


def test_versions_are_reported_once_they_stay_mixed() -> None:
    """A rolling update mixes them on purpose."""
    reports = [AppReport(app=APP, version=version) for version in ("new", "old", "old")]
    assert not warnings_for(*reports)
    assert "new on w1; old on w2, w3" in warnings_for(*reports, now_ms=MIXED_VERSIONS_MS_MAX + 1)


def test_only_a_library_that_both_have_imported_can_differ() -> None:
    """An optional one is no reason to warn."""
    first = AppReport(app=APP, libraries={"stripe": "9.0", "uvloop": "0.21"})
    assert not warnings_for(first, AppReport(app=APP, libraries={"stripe": "9.0"}))
    assert "stripe (8.1 on w2; 9.0 on w1)" in warnings_for(first, AppReport(app=APP, libraries={"stripe": "8.1"}))


def test_a_machine_that_has_joined_without_a_key_is_named() -> None:
    """Its app starts, and would fail only at the first call."""
    said = warnings_for(AppReport(app=APP, machine_variables=["OPENAI_API_KEY"]), AppReport(app=APP))
    assert "set OPENAI_API_KEY, but not the environment file of w2" in said
