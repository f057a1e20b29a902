"""The verdict that `clusterctl status`, `status check` and the dashboard share."""

from dataclasses import replace

from coordinator.api.records import GetStatusResponse, ProblemSubject, StatusProblem
from coordinator.cli.verdict import evaluate_health

QUIET = GetStatusResponse(cluster_name="shop", leader_id="m1", pools=1)


def test_no_problem_is_healthy():
    """The verdict has no problems either."""
    verdict = evaluate_health(QUIET)
    assert (verdict.headline, verdict.level, verdict.problems) == ("the cluster is healthy", "healthy", [])


def test_a_problem_without_a_record_still_counts():
    """An older master sends no records, and no master has one for a problem that names a user."""
    down = StatusProblem(text="w1 is down", subjects=[ProblemSubject(kind="worker", id="w1")])
    status = replace(QUIET, problems=["lost", down.text, "ann is full"], critical_problems=1, problem_details=[down])
    verdict = evaluate_health(status)
    assert (verdict.headline, verdict.level) == ("3 problems need attention, 1 critical", "critical")
    assert verdict.problems == [StatusProblem(text="lost", is_critical=True), down, StatusProblem(text="ann is full")]


def test_a_timeout_means_no_leader_only_if_a_master_says_so():
    """Either way, the view is marked as stale."""
    leaderless = evaluate_health(replace(QUIET, leader_id=""), error="timed out", pools_error="timed out")
    assert leaderless.headline == "the cluster has no leader"
    assert [each.text for each in leaderless.problems] == [
        "cluster 'shop' has no leader; showing one master's view, which may be stale"
    ]
    slow = evaluate_health(QUIET, error="timed out")
    assert slow.headline == "1 problem needs attention, 1 critical"
    assert slow.critical[0].text.startswith("timed out; showing one master's view")


def test_missing_data_is_never_healthy():
    """That holds for the masters, the pools and single shards."""
    unknown = evaluate_health(None, error="no master is reachable")
    assert (unknown.headline, unknown.level) == ("health is unknown", "critical")
    assert evaluate_health(QUIET, pools_error="timed out").level == "warning"
    assert evaluate_health(QUIET, silent_shards=[7]).headline == "1 problem needs attention"
