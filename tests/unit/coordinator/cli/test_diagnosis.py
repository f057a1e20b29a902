"""The checks of `clusterctl status check`."""

import json
from dataclasses import replace
from typing import Any

import pytest

from coordinator.api import records
from coordinator.cli.diagnosis.checks import DAY_MS, evaluate
from coordinator.cli.diagnosis.report import build_report
from coordinator.cli.diagnosis.survey import ClockSample, DaemonFacts, Survey
from coordinator.common.config.sdk import LlmSettings
from coordinator.common.config.sections.tasks import TaskSettings
from coordinator.common.config.settings import ClusterConfig, WorkerSettings
from coordinator.common.runtime.build import build_version
from coordinator.common.tls.certificates import Role
from coordinator.fleet.tasks.summary import QueueSummary

MASTERS = ("m1", "m2", "m3")
WORKER = DaemonFacts(
    Role.WORKER,
    "w1",
    {"gRPC": "host:1", "HTTP": "host:2"},
    version=build_version(),
    certificate_expires_ms=90 * DAY_MS,
    disk_percent=10,
    clock=ClockSample(0, 0.001),
)


def worker_view(name: str, health: str, state: records.NodeState = "active") -> records.NodeView:
    metrics = records.NodeMetrics(health=health)
    return records.NodeView(node=records.Node(id=name, state=state), metrics=metrics, connected=bool(health))


@pytest.fixture
def survey() -> Survey:
    survey = Survey(DAY_MS, local_certificates={"the CA": 900 * DAY_MS})
    masters = [
        records.Master(id=name, grpc_address="host:1", peer_address=f"{name}:3", connected_peers=MASTERS)
        for name in MASTERS
    ]
    survey.status = records.GetStatusResponse(masters=masters)
    survey.nodes = [worker_view("w0", "healthy")]
    for name in MASTERS:
        survey.daemons.append(replace(WORKER, role=Role.MASTER, id=name))
    return survey


def problem(survey: Survey) -> str:
    (found,) = [each for each in evaluate(survey) if each.result != "ok"]
    return f"{found.check} {found.result}: {found.detail}"


@pytest.mark.parametrize(
    ("fault", "expected"),
    [
        ({"errors": {"gRPC": "timed out"}}, "reachability failed: cannot reach worker w1 from here: gRPC at host:1"),
        ({"errors": {"HTTP": "timed out"}}, "reachability warning"),
        ({"addresses": {"gRPC": "127.0.0.1:1"}}, "reachability failed: worker w1 advertises 127.0.0.1:1"),
        ({"has_session": False}, "reachability failed: worker w1 is running but sends no heartbeats"),
        ({"clock": ClockSample(-60, 0.1)}, "clocks failed: worker w1 is 60 s behind"),
        ({"clock": ClockSample(6, 2)}, "clocks warning"),
        ({"clock": None}, "clocks warning: not checked"),
        ({"certificate_expires_ms": 1}, "certificates failed"),
        ({"certificate_expires_ms": 4 * DAY_MS}, "certificates warning: the certificate of worker w1 expires in 3"),
        ({"certificate_problem": "cannot renew"}, "certificates warning: worker w1: cannot renew"),
        ({"confinement_gaps": ("no Landlock",)}, "confinement warning: on w1, no Landlock; see tools/docs/"),
        ({"disk_percent": 90}, "disks warning"),
        ({"disk_percent": 99}, "disks failed"),
        ({"unwritable_shards": 1}, "disks failed"),
        ({"version": "0.0.0"}, "versions warning: mixed builds (0.0.0 on w1"),
        ({"consul_state": "unreachable"}, "consul failed: unreachable: w1"),
    ],
)
def test_one_fault_gives_one_finding(survey: Survey, fault: dict[str, Any], expected: str) -> None:
    """The other checks still pass."""
    survey.daemons.append(replace(WORKER, **fault))
    assert problem(survey).startswith(expected)


@pytest.mark.parametrize(
    ("health", "verdict"), [("degraded", "degraded"), ("starting", "starting"), ("", "unreachable")]
)
def test_a_worker_that_is_not_healthy_fails_the_check(survey: Survey, health: str, verdict: str) -> None:
    """A worker that has left does not count."""
    survey.nodes += [worker_view("w1", health), worker_view("w2", "", state="left")]
    assert problem(survey) == f"health failed: {verdict}: w1; `clusterctl nodes show w1` gives the reasons"


def test_a_cluster_without_workers_is_not_healthy(survey: Survey) -> None:
    """A probe must not pass because there is nothing to check."""
    survey.nodes = []
    assert problem(survey) == "health failed: no worker has joined"


def test_a_wrong_local_clock_is_not_blamed_on_the_cluster(survey: Survey) -> None:
    """The masters are the reference."""
    survey.daemons = [replace(each, clock=ClockSample(60, 0)) for each in survey.daemons]
    assert problem(survey).startswith("clocks warning: this machine is 60 s behind")


def test_a_missing_raft_connection_names_the_port(survey: Survey) -> None:
    """The cluster may have a leader all the same."""
    m1, m2, m3 = survey.status.masters
    survey.status = replace(survey.status, masters=[m1, replace(m2, connected_peers=["m1", "m2"]), m3])
    assert "from m3 to m2 at m2:3" in problem(survey)


def test_a_silent_shard_is_reported_once(survey: Survey) -> None:
    """Every pool sees the same outage. It counts as one problem, as in `clusterctl status`."""
    survey.queues = [QueueSummary(pool, "high", 0, 0, 0, 0, 0, 0, None, [7]) for pool in "ab"]
    assert [(each.check, each.result, each.detail) for each in evaluate(survey) if each.result != "ok"] == [
        ("cluster", "warning", "1 problem needs attention"),
        ("queues", "failed", "tasks are missing from counts and lists: shard 7 did not answer"),
    ]


def instance(name: str, state: records.RolloutState, version: str) -> records.InstanceRollout:
    return records.InstanceRollout(id=name, state=state, report=records.AppReport(version=version))


@pytest.mark.parametrize("releases", [[], [records.Release(number=1)], [records.Release(number=2, is_removal=True)]])
def test_an_app_that_was_edited_on_one_machine(survey: Survey, releases: list[records.Release]) -> None:
    """The versions are not ok, although every daemon has the same build."""
    instances = [instance("w1", "serving", "new"), instance("w2", "serving", "old")]
    survey.apps = [records.AppReleases(app="a:app", releases=releases, instances=instances)]
    assert "versions warning: the instances of a:app run different code (new on w1; old on w2)" in problem(survey)


@pytest.mark.parametrize(
    ("other", "expected"),
    [
        (instance("w2", "failed", "old"), "versions failed: w2 cannot load release 7 of a:app"),
        (instance("w2", "loading", "old"), "versions warning: release 7 of a:app is still loading on w2"),
        (instance("w2", "ahead", "newer"), "versions warning: the release of a:app on w2 is newer"),
        (instance("w2", "down", ""), "versions warning: a:app not checked: no data from w2"),
    ],
)
def test_an_instance_without_the_release(survey: Survey, other: records.InstanceRollout, expected: str) -> None:
    """Each state gives one finding."""
    releases = [records.Release(number=7, archive_hash="ab")]
    survey.apps = [
        records.AppReleases(app="a:app", releases=releases, instances=[instance("w1", "serving", "new"), other])
    ]
    assert problem(survey).startswith(expected)


def test_apps_are_not_compared_with_each_other(survey: Survey) -> None:
    """Nor is an app without instances a problem."""
    survey.apps = [
        records.AppReleases(app="a:app", instances=[instance("w1", "serving", "one")]),
        records.AppReleases(app="b:app", instances=[instance("w2", "serving", "two")]),
        records.AppReleases(app="c:app", releases=[records.Release(number=1)]),
    ]
    assert {each.result for each in evaluate(survey)} == {"ok"}


def test_apps_that_cannot_be_listed_do_not_pass(survey: Survey) -> None:
    """Missing data is a warning."""
    survey.apps_error = "timed out"
    assert problem(survey) == "versions warning: apps not checked: timed out"


def test_a_report_has_only_the_numbers_of_releases(survey: Survey) -> None:
    """Hashes, settings, errors and people's names stay out."""
    release = records.Release(number=7, archive_hash="hush", llm="hush", deployed_by="hush", deployed_from="hush")
    behind = records.InstanceRollout(id="w1", state="failed", error="hush", report=records.AppReport(release=6))
    survey.apps = [records.AppReleases(app="a:app", releases=[release], instances=[behind])]
    report = build_report(survey, evaluate(survey))
    assert "hush" not in json.dumps(report)
    (app,) = report["apps"]
    assert app["releases"][0]["number"] == 7
    assert app["instances"][0]["release"] == 6


def test_a_report_has_no_free_text(survey: Survey) -> None:
    """A secret stays out wherever it is: in a URL's login, path or query, in a label, or in an error of the app."""
    survey.config = ClusterConfig(
        data_directory="/home/hush",
        llm=LlmSettings(api_key="hush", base_url="https://ann:hush@host/hush?key=hush"),
        tasks=TaskSettings(hash_seed=987654321),
        workers=(WorkerSettings("w1", slots=7, labels=(("hush", "hush"),)),),
    )
    survey.status = replace(survey.status, problems=["user hush is over budget"], app_errors={"w1": "hush"})
    survey.nodes = [records.NodeView(metrics=records.NodeMetrics(app_error="hush", health_reasons=["hush"]))]
    report = build_report(survey, evaluate(survey))
    assert "hush" not in json.dumps(report)
    assert "987654321" not in json.dumps(report)
    assert report["changed_options"]["workers"] == [{"slots": "7", "labels": "(set)"}]
