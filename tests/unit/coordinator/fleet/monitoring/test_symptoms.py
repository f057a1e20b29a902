"""From a real dispatcher, or a master's silence, to the problems of the status, in virtual time."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from coordinator.api.v1.alert_types_pb2 import Alert
from coordinator.api.v1.dispatch_pb2 import AttemptResult
from coordinator.api.v1.metrics_pb2 import GetLatestFramesRequest
from coordinator.api.v1.task_pb2 import ATTEMPT_OUTCOME_REJECTED, ATTEMPT_OUTCOME_SUCCEEDED
from coordinator.common.config.sections.alerts import ChannelSettings
from coordinator.common.metrics.samples import Sample
from coordinator.common.model import NodeState, WallMs
from coordinator.core.machine.persistent_map import Map
from coordinator.fleet.monitoring import capacity
from coordinator.fleet.monitoring.alerts.machine import ALERTS
from coordinator.fleet.monitoring.alerts.observation import observe
from coordinator.fleet.monitoring.alerts.problems import alert_problems
from coordinator.fleet.monitoring.alerts.rules import BUILT_IN
from coordinator.fleet.monitoring.masters import MasterReports
from tests.support.drivers.owner import POOL
from tests.unit.coordinator.fleet.monitoring.test_monitor import WORK, Leader, MeteredDriver
from worker_agent.tasks.dispatcher.symptoms import SymptomMeter

FAULT = "the model endpoint at llm.example returned HTTP 429"
REFUSED = f"ModelOutage: {FAULT}: slow down, org-secret"


class Pool(MeteredDriver):
    def __init__(self, directory: Path) -> None:
        super().__init__(Leader(directory))

    def pass_time(self, seconds: int) -> None:
        for _ in range(seconds):
            self.wait(1)

    def refuse(self, delay_s: float, has_progress: bool = False) -> None:
        self.finish(
            "OUTAGE", retry_after_s=delay_s, error=REFUSED, provider_fault=FAULT, write={"is_progress": has_progress}
        )

    def problems(self) -> list[str]:
        self.leader.report("w1")
        self.leader.check(WORK)
        found = alert_problems(self.leader.state, self.leader.monitor, self.leader.config.alerts, self.clock.wall_ms())
        return [problem.text for problem in found]


@pytest.fixture
def pool(tmp_path: Path) -> Pool:
    pool = Pool(tmp_path)
    pool.attach()
    return pool


def test_a_channel_that_no_rule_names_is_a_problem(pool: Pool) -> None:
    """`alerts test` reaches it, so its owner would believe that alerts do."""
    channels = (ChannelSettings("ops", "json://localhost"), ChannelSettings("slack", "json://localhost"))
    settings = replace(pool.leader.config.alerts, channels=channels)
    [problem] = alert_problems(pool.leader.state, pool.leader.monitor, settings, pool.clock.wall_ms())
    assert problem.text.startswith("alert channel ops gets no alerts")


def test_a_long_retry_after_is_an_outage_also_for_the_next_dispatcher(pool: Pool) -> None:
    """No request is made for an hour, so only the task records show it."""
    pool.submit()
    pool.refuse(3_600)
    pool.pass_time(100)
    for _ in range(2):
        (problem,) = pool.problems()
        assert "the model endpoint at llm.example returned HTTP 429 (alert" in problem
        pool.leader.check(WORK, tasks_throttled=1, throttled_time=100_000, queue_depth=0)
        pool.failover()


def test_the_pool_reports_the_sla_of_its_tasks(pool: Pool) -> None:
    pool.submit()
    pool.pass_time(1)
    pool.leader.check(WORK, sla_time=2_000)


def test_a_retry_is_not_demand_and_a_long_one_is_no_outage(pool: Pool) -> None:
    pool.submit()
    pool.refuse(1)
    pool.pass_time(2)
    pool.leader.check(WORK, busy_slots=1, throttled_slots=1, demand=0)
    for _ in range(60):
        pool.pass_time(1)
        assert not pool.problems()
    pool.leader.check(WORK, throttled_time=0, tasks_throttled=0)
    pool.assigned[0].write(is_progress=True)
    pool.leader.check(WORK, throttled_slots=0, demand=1)


@pytest.mark.parametrize(("has_progress", "problems"), [(False, 1), (True, 0)])
def test_repeated_refusals_are_an_outage_unless_calls_get_through(
    pool: Pool, has_progress: bool, problems: int
) -> None:
    pool.submit()
    for _ in range(40):
        if pool.assigned:
            pool.refuse(3, has_progress)
        pool.pass_time(1)
    assert len(pool.problems()) == problems


def test_one_bad_key_pages_nobody_while_the_handler_succeeds_for_others(pool: Pool) -> None:
    """It is only a warning."""
    pool.submit(user="ann")
    pool.refuse(3_000)
    for _ in range(10):
        pool.pass_time(5)
        assert pool.submit(user="bob") == pool.finish()
    assert not pool.problems()
    (seen,) = observe(pool.leader.monitor, pool.leader.state, BUILT_IN["tasks_in_outage"]).values()
    assert seen.cause == "the model endpoint at llm.example returned HTTP 429"


def test_only_a_repeated_pause_is_a_problem(pool: Pool) -> None:
    """It names the difference, also for the next dispatcher, and ends with the task's next step."""
    pool.submit()
    pool.finish("PAUSED", difference={"summary": "step 'send' was not repeated"})
    assert not pool.problems()
    pool.pass_time(1)
    pool.finish("PAUSED", difference={"summary": "step 'send' was not repeated"})
    for _ in range(2):
        (problem,) = pool.problems()
        assert "task work: the app's code does not match the task's journal (difference " in problem
        assert "'send'" not in problem  # A step's name may quote a user.
        pool.failover()
    pool.pass_time(2)
    pool.assigned[0].write(is_progress=True)
    assert not pool.problems()


def test_a_backlog_that_moves_is_late_but_not_stalled(pool: Pool) -> None:
    for _ in range(3):
        pool.submit(priority="P2")
    pool.pass_time(62)
    pool.leader.check(WORK, overdue_time=60_000, stalled_time=60_000)
    pool.finish()
    pool.pass_time(5)
    pool.leader.check(WORK, overdue_time=65_000, stalled_time=5_000)


def test_one_bad_task_is_not_a_failing_handler(pool: Pool) -> None:
    for count in range(1, 6):
        pool.submit()
        pool.finish("REJECTED", error="ValueError: secret")
        pool.leader.check(WORK, handler_error_rate=100 * (count == 5))
    (seen,) = observe(pool.leader.monitor, pool.leader.state, BUILT_IN["tasks_failing"]).values()
    assert seen.cause == "task work raises ValueError"


def test_summaries_that_always_fail_are_counted_however_rarely_they_run() -> None:
    meter = SymptomMeter(0)
    outcomes = [*[ATTEMPT_OUTCOME_REJECTED] * 3, ATTEMPT_OUTCOME_SUCCEEDED]
    counts = []
    for hour, outcome in enumerate(outcomes, start=1):
        meter.on_result("summaries.chat", AttemptResult(outcome=outcome))
        sample = Sample({})
        meter.report_failures(sample, hour * 3_600)
        counts.append(sample.values["summary_failures"])
    assert counts == [1, 2, 3, 0]


def test_an_idle_pool_differs_from_a_silent_one(pool: Pool) -> None:
    leader, rule, subject = pool.leader, BUILT_IN["error_rate_spike"], f"pool/{POOL}"
    alert = Alert(rule=rule.name, subject=subject, fired_unix_ms=1)
    leader.state = ALERTS.with_rows(leader.state, Map({(rule.name, subject): alert}))
    leader.check(WORK)
    assert observe(leader.monitor, leader.state, rule)[subject].holds is None
    leader.clock.advance(60)
    leader.check(WORK, dispatchers_silent=1)
    assert not observe(leader.monitor, leader.state, rule)


@pytest.mark.parametrize("rule", [name for name, each in BUILT_IN.items() if each.scope == "node"])
@pytest.mark.parametrize("death", [{"state": NodeState.DOWN}, {"suspect_since_ms": 1}])
def test_the_status_omits_the_last_load_of_a_dead_worker(pool: Pool, rule: str, death: dict[str, Any]) -> None:
    """A worker that is alive and sends no samples keeps its problem."""
    alert = Alert(rule=rule, subject="node/w1", fired_unix_ms=1)
    state = ALERTS.with_rows(pool.leader.state, Map({(rule, alert.subject): alert}))
    pool.leader.state = state
    assert rule in str(pool.problems())
    pool.leader.state = replace(state, nodes=state.nodes.set("w1", replace(state.nodes["w1"], **death)))
    assert rule not in str(pool.problems())


def test_refusals_are_shown_with_the_present_limit(pool: Pool) -> None:
    """The limit has changed since the alert fired."""
    alert = Alert(rule="tasks_refused", subject=f"pool/{POOL}", fired_unix_ms=1, cause="raise instances_max")
    pool.leader.state = ALERTS.with_rows(pool.leader.state, Map({(alert.rule, alert.subject): alert}))
    pool.leader.monitor.publish(WORK, refusal_rate=5, request_rate=10)
    pool.leader.monitor.explain(WORK, "refusal_rate", "a busy machine")
    (problem,) = pool.problems()
    assert "a busy machine" in problem
    assert "instances_max" not in problem


def test_masters_that_are_silent_or_do_not_vote() -> None:
    """A new leader waits for the first reports."""
    masters = MasterReports(lambda: ["m1", "m2", "m3"], silence_s_max=30)
    for now_s in (0, 31):
        masters.on_report(GetLatestFramesRequest(master_id="m1"), now_s, WallMs(1))
        masters.on_report(GetLatestFramesRequest(master_id="m2", is_learner=True), now_s, WallMs(1))
        missing = {"masters_unavailable": (2, "master m2 does not vote, master m3 does not respond")}
        assert masters.measure(now_s) == (missing if now_s else {})


def test_the_busiest_host_of_a_master_is_named() -> None:
    """An idle CPU is a value, which can end an alert. A master that has fallen silent has none."""
    masters = MasterReports(lambda: ["m1", "m2"], silence_s_max=30)
    masters.on_report(GetLatestFramesRequest(master_id="m1", cpu_percent=0, memory_percent=97), 0, WallMs(1))
    masters.on_report(GetLatestFramesRequest(master_id="m2", cpu_percent=99, memory_percent=5), 0, WallMs(1))
    found = masters.measure(0)
    assert (found["master_cpu_percent"], found["master_memory_percent"]) == ((99, "master m2"), (97, "master m1"))
    masters.on_report(GetLatestFramesRequest(master_id="m1", cpu_percent=0), 40, WallMs(1))
    assert masters.measure(40)["master_cpu_percent"] == (0, "master m1")
    assert masters.host_percent("m2", 40) == {}


def test_a_few_tasks_that_a_provider_keeps_refusing_are_not_ok() -> None:
    levels = [capacity.assess({"tasks_throttled": 9, "throttled_time": time_ms}).level for time_ms in (1_000, 60_000)]
    assert levels == ["ok", "critical"]


def test_a_full_host_colours_the_capacity() -> None:
    cpu, _loops, memory, *_ = capacity.assess(
        {"cpu_percent": 0.5, "host_cpu_percent": 100, "host_memory_percent": 91}
    ).indicators
    assert (cpu.value, cpu.level, memory.level) == (100, "emergency", "critical")


def deploy(pool: Pool, release: int) -> None:
    pool.catalog.releases["shop:app"] = release
    pool.deploy()
    pool.attach(app="shop:app", app_version=f"v{release}", release=release, next_release=release)


@pytest.mark.parametrize("remedy", ["success", "release", "time"])
def test_three_final_failures_in_a_row_name_the_release(pool: Pool, remedy: str) -> None:
    """They are too far apart for any rate."""
    deploy(pool, 7)
    for count in (1, 2, 3):
        pool.submit()
        pool.finish("REJECTED", error="KeyError: secret")
        pool.pass_time(70)
        pool.leader.check(WORK, consecutive_failures=count)
    (seen,) = observe(pool.leader.monitor, pool.leader.state, BUILT_IN["tasks_failing_repeatedly"]).values()
    assert seen.holds
    assert seen.cause == "in release 7, task work raises KeyError"
    pool.submit()
    if remedy == "success":
        pool.finish()
    elif remedy == "release":
        deploy(pool, 8)
        pool.finish("REJECTED")  # It still had the old code.
    else:
        pool.worker.node.dispatcher.pool(POOL).streaks.results(pool.clock.monotonic() + 12 * 3_600)
        pool.settle()
    pool.leader.check(WORK, consecutive_failures=0)


def test_refusals_cancellations_and_retries_neither_count_nor_end_a_streak(pool: Pool) -> None:
    """Users cause the first two, and a retry may still succeed."""
    pool.submit()
    pool.finish("REJECTED", error="KeyError")
    pool.submit()
    pool.finish("REJECTED", error="We are closed.", error_code="refused")
    pool.submit()
    pool.finish("REJECTED", error="InvalidArguments: invalid arguments for work")
    pool.cancel(pool.submit())
    pool.finish("CANCELLED")
    pool.submit()
    pool.finish("FAILED", error="KeyError")
    pool.leader.check(WORK, consecutive_failures=1)
