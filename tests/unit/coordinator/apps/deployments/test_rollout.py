"""What the status says when an app's instances differ."""

from __future__ import annotations

import pytest

from coordinator.api.v1.release_pb2 import ROLLOUT_STATE_SERVING, AppReport, InstanceRollout, Release, RolloutState
from coordinator.api.v1.session_pb2 import NodeMetrics
from coordinator.apps.deployments.rollout import MIXED_VERSIONS_MS_MAX, find_differences, state_of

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


@pytest.mark.parametrize(
    ("on_instance", "on_worker", "is_named"), [(["chat"], [], True), ([], [], False), (["chat"], ["chat"], False)]
)
def test_an_instance_without_a_key_is_named_if_a_handler_fails_only_there(
    on_instance: list[str], on_worker: list[str], is_named: bool
) -> None:
    """Otherwise it may lack the key on purpose."""
    with_key = AppReport(app=APP, machine_variables=["OPENAI_API_KEY"], last_failed_tasks=on_worker)
    without_key = AppReport(app=APP, last_failed_tasks=on_instance)
    instances = [
        InstanceRollout(id="w1", state=ROLLOUT_STATE_SERVING, report=with_key),
        InstanceRollout(id="i1", state=ROLLOUT_STATE_SERVING, report=without_key, is_stateless=True),
    ]
    said = "".join(find_differences(APP, Release(), instances, now_ms=0))
    assert ("`clusterctl env set OPENAI_API_KEY`" in said) is is_named


def test_a_machine_that_has_joined_without_a_key_is_named() -> None:
    """Its app starts, and would fail only at the first call."""
    said = warnings_for(AppReport(app=APP, machine_variables=["OPENAI_API_KEY"]), AppReport(app=APP))
    assert "set OPENAI_API_KEY, but not the environment file of w2" in said


@pytest.mark.parametrize(
    ("report", "error", "state"),
    [
        pytest.param(AppReport(release=2, deployed_unix_ms=200, is_ready=True), "", "SERVING", id="current"),
        pytest.param(AppReport(release=2, deployed_unix_ms=200), "", "LOADING", id="not ready"),
        pytest.param(AppReport(release=2, deployed_unix_ms=100, is_ready=True), "", "LOADING", id="older"),
        pytest.param(AppReport(release=2, deployed_unix_ms=300, is_ready=True), "", "AHEAD", id="newer"),
        pytest.param(AppReport(failed_release=2), "ImportError", "FAILED", id="failed"),
        pytest.param(AppReport(failed_release=1), "ImportError", "LOADING", id="failed an earlier release"),
    ],
)
def test_an_instance_serves_once_it_is_ready_with_the_current_release(
    report: AppReport, error: str, state: str
) -> None:
    """Numbers repeat after a restore, so the time decides."""
    heartbeat = NodeMetrics(app_report=report, app_error=error)
    current = Release(number=2, deployed_unix_ms=200)
    assert RolloutState.Name(state_of(heartbeat, current)) == f"ROLLOUT_STATE_{state}"
