"""Real causes, and what an operator sees of them, with time running faster. The last two break the cluster."""

from __future__ import annotations

import ast
import shutil
import tempfile
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from coordinator.api.records import Alert
from coordinator.common.config.sections.bottlenecks import SIGNATURES, BottleneckSettings
from coordinator.common.config.sections.scaling import BUILT_IN_RULES
from coordinator.common.metrics.expression import parse
from coordinator.common.metrics.registry import METRICS
from coordinator.common.model.errors import CoordinatorError
from coordinator.fleet.monitoring import capacity
from coordinator.fleet.monitoring.alerts.evaluation import NO_DATA_MS
from coordinator.fleet.monitoring.alerts.rules import BUILT_IN
from coordinator.fleet.tasks.client import TaskHandle
from tests.integration.drills.operator import Operator, operate
from tests.support.faults.small_disk import fill, small_disk_or_none
from tests.support.waiting import WAIT_S, wait_until
from tools.dev.environment import ROOT

pytestmark = pytest.mark.full

FACTOR = 20
ENDPOINT = "the model endpoint at 127.0.0.1"
DEPEND_ON_THE_HOST = {"swap_usage", "bandwidth_utilization", "disk_queue_depth", "disk_utilization"}
"""A host may have no swap, no link speed and no disk statistics."""


@pytest.fixture(scope="module")
def shared(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Operator]:
    """It has one master unless a test asks for more."""
    directory = tmp_path_factory.mktemp("drills")
    with (
        small_disk_or_none(directory / "data" / "w2", 256 << 20),
        operate(directory, FACTOR, masters=getattr(request, "param", 1)) as operator,
    ):
        for rule in ("*_cpu_usage", "*_memory_usage", "master_disk_usage"):  # Other tests load this host.
            operator.client.alerts.silence(rule, duration_s=3_600)
        for subject in ("node/w1", "node/batch-*"):
            operator.client.alerts.silence("*_disk_usage", subject=subject, duration_s=3_600)
        yield operator


@pytest.fixture
def operator(shared: Operator) -> Iterator[Operator]:
    shared.wait_until_well()
    yield shared
    shared.provider.recover()


class Traffic:
    """Submits a task at most five times per second, whenever it is called."""

    def __init__(self, operator: Operator, name: str) -> None:
        self._tasks, self._name, self._due_s = operator.client.tasks, name, 0.0
        self.submitted: list[TaskHandle[Any]] = []

    def __call__(self) -> None:
        if time.monotonic() >= self._due_s:
            self._due_s = time.monotonic() + 0.2
            for _ in range(3):
                self.submitted.append(self._tasks.submit(self._name, {}))


def wait_for_bottleneck(operator: Operator, cause: str, meanwhile: Traffic | None = None) -> None:
    def is_named() -> bool:
        if meanwhile:
            meanwhile()
        output = operator.clusterctl("bottlenecks")
        return "provider_outage on pool gpt" in output and cause in output and cause in operator.overview("Bottleneck")

    wait_until(is_named, f"the bottleneck is {cause}")


def test_every_metric_that_the_product_reads_is_emitted(operator: Operator) -> None:
    """Ordinary work yields every metric of a built-in alert, signature, scaling rule, policy or capacity level."""
    conditions = [rule.condition for rule in BUILT_IN.values()]
    conditions += [each for signature in SIGNATURES for each in BottleneckSettings().indicators(signature)]
    conditions += [rule.when for rules in BUILT_IN_RULES.values() for rule in rules]
    missing = {name for condition in conditions for name in parse(condition).metrics}
    missing |= {*capacity.INDICATORS, *(name for name, _ in capacity.ALTERNATIVES.values())}
    for path in (ROOT / "coordinator/fleet/scaling").rglob("*.py"):  # Policies read metrics by name.
        constants = (node.value for node in ast.walk(ast.parse(path.read_text())) if isinstance(node, ast.Constant))
        missing |= METRICS.keys() & set(constants)
    missing -= {*DEPEND_ON_THE_HOST, "demand_forecast"}  # A forecast needs hours of history.
    missing.remove("backup_overdue")  # Only with a [backup] section; see test_scheduled_backups.py.
    assert "throttled_slots" in missing

    def has_seen_all() -> bool:
        operator.client.tasks.submit("ask", {}).wait(WAIT_S)
        seen = operator.client.metrics.current()[""]
        missing.difference_update(seen)
        return not missing

    with suppress(AssertionError):
        wait_until(has_seen_all, "every metric has a value")
    assert not missing


def test_a_provider_that_rejects_the_key(operator: Operator) -> None:
    operator.provider.status, traffic = 401, Traffic(operator, "ask")
    operator.wait_for_page("provider_failing", cause := f"{ENDPOINT} returned HTTP 401", traffic)
    operator.wait_for_first_problem(cause, traffic)
    wait_for_bottleneck(operator, cause, traffic)


def test_a_provider_that_hangs(operator: Operator) -> None:
    operator.provider.stall()
    for _ in range(8):
        operator.client.tasks.submit("ask", {})
    operator.wait_for_page("provider_hanging", cause := f"{ENDPOINT} does not answer")
    operator.wait_for_first_problem(cause)
    wait_for_bottleneck(operator, cause)


def test_a_handler_that_hangs(operator: Operator) -> None:
    operator.client.tasks.submit("freeze", {"seconds": 0}).result(WAIT_S)
    frozen = [operator.client.tasks.submit("freeze", {"seconds": 3_600}) for _ in range(5)]
    try:
        operator.wait_for_page("handler_hanging", cause := "task freeze has made no progress")
        operator.wait_for_first_problem(cause)
    finally:
        for each in frozen:
            each.cancel()


def test_a_provider_that_only_answers_429(operator: Operator) -> None:
    """The tasks are shown as stuck, and those that try again are not demand."""
    operator.provider.status, operator.provider.headers["Retry-After"] = 429, "1"
    for _ in range(30):
        operator.client.tasks.submit("ask", {})
    operator.wait_for_page("provider_unavailable", cause := f"{ENDPOINT} returned HTTP 429")
    operator.wait_for_first_problem(cause)
    wait_for_bottleneck(operator, cause)
    wait_until(lambda: "Throttled tasks" in operator.clusterctl("capacity", "show"), "the queue is shown")
    wait_until(lambda: cause in operator.visitor.get("/workers").text, "every page names the cause")
    del operator.provider.headers["Retry-After"]


def test_a_budget_that_runs_out(operator: Operator) -> None:
    """A single blocked task is a page, although other tasks complete."""
    tasks, quotas = operator.client.tasks, operator.client.quotas
    tasks.submit("ask", {}).result(WAIT_S)
    used = next(each for each in quotas.usage().accounts if each.scope == "cluster").usage.get("usd_per_month", 0)
    quotas.set("cluster", limits={"usd_per_month": used})
    try:
        quotas.usage()  # The ledger loads the new rule to answer this.
        blocked = tasks.submit("ask", {})
        operator.wait_for_page("budget_spent", cause := "the cluster's usd_per_month is spent")
        tasks.submit("hold", {"until": "."}).result(WAIT_S)
        operator.wait_for_first_problem(cause)
        blocked.cancel()
    finally:
        quotas.set("cluster", reset=True)


def test_a_handler_that_always_fails(operator: Operator) -> None:
    """The handler and its exception are named, and the message, which is a payload, is not."""
    traffic = Traffic(operator, "broken")
    operator.wait_for_page("tasks_failing", cause := "task broken raises KeyError", traffic)
    operator.wait_for_first_problem(cause, traffic)
    assert "secret" not in str(operator.client.status()) + str(operator.pager.received)

    # Only a success of this handler after its last failure ends `tasks_failing_repeatedly`.
    for each in traffic.submitted:
        each.wait(WAIT_S)
    operator.client.tasks.submit("broken", {"is_fixed": True}).result(WAIT_S)
    operator.wait_until_well()


@pytest.mark.campaign
def test_tasks_that_starve_and_tasks_that_only_wait(operator: Operator, tmp_path: Path) -> None:
    """More tasks sleep than there are slots, and only those that lack a slot are a problem."""
    tasks, release = operator.client.tasks, tmp_path / "release"
    sleepers = [tasks.submit("wait", {"for_signal": bool(number % 2)}, priority="P1") for number in range(30)]
    wait_until(lambda: all(each.get().wait for each in sleepers), "all tasks wait")
    holders = [tasks.submit("hold", {"until": str(release)}) for _ in range(25)]
    operator.wait_for_page("tasks_stalled", cause := "task hold (P1) waits: no free slot in pool gpt")
    operator.wait_for_first_problem(cause)
    release.touch()
    for each in holders:
        each.result(WAIT_S)
    operator.wait_until_well()
    assert all(each.get().wait for each in sleepers)


def test_a_pool_without_instances(operator: Operator) -> None:
    operator.client.scaling.set_paused("batch", True)
    operator.client.scaling.set_size("batch", 0)
    wait_until(lambda: not operator.client.metrics.current("pool")["batch"].get("slots", 1), "no slot is left")
    task = operator.client.tasks.submit("crunch", {})
    operator.wait_for_page("pool_without_instances", "pool/batch")
    operator.wait_for_first_problem("pool batch: tasks wait, but the pool has no healthy instance")
    task.cancel()


def fill_the_disk(operator: Operator) -> None:
    disk = operator.cluster.directory / "data" / "w2"
    if shutil.disk_usage(disk).total > 1 << 30:
        pytest.skip("may not mount a small disk")
    if shutil.disk_usage(disk).free > 1 << 20:  # Again if the worker has freed space.
        fill(Path(tempfile.mkdtemp(dir=disk)))


def test_a_full_disk(operator: Operator) -> None:
    def write() -> None:
        fill_the_disk(operator)
        with suppress(CoordinatorError):
            operator.client.state.put(f"user-{time.monotonic_ns()}", "key", bytes(20_000))

    operator.wait_for_page("critical_disk_usage", "node/w2", write)
    operator.wait_for_first_problem("its disk is full", write)


@pytest.mark.campaign
@pytest.mark.parametrize("shared", [3], indirect=True, ids=["three masters"])
def test_a_dead_worker_and_a_dead_leader(shared: Operator) -> None:
    """Lost redundancy pages. The worker's own alert outlasts its metrics and the leader, until it is removed."""
    operator, cluster, client = shared, shared.cluster, shared.client

    def disk_alerts() -> list[Alert]:
        alerts = (each.alert for each in client.alerts.list().alerts if each.state == "firing")
        return [each for each in alerts if (each.rule, each.subject) == ("critical_disk_usage", "node/w2")]

    operator.wait_for_page("critical_disk_usage", "node/w2", lambda: fill_the_disk(operator))
    wait_until(disk_alerts, "the alert fires")
    cluster.kill("w2")
    cluster.kill(leader := cluster.wait_leader())
    operator.wait_for_page("masters_unavailable", f"master {leader} does not respond")
    operator.wait_for_page("shards_under_replicated", "shards_under_replicated=4")
    operator.wait_for_first_problem(f"master {leader} at")

    def has_outlasted() -> bool:
        (alert,) = disk_alerts()
        return 0 < alert.no_data_since_unix_ms < time.time() * 1_000 - 1.2 * NO_DATA_MS / FACTOR

    wait_until(has_outlasted, "the worker has been silent for more than five minutes")
    assert not operator.pages("RESOLVED: critical_disk_usage")
    client.nodes.remove("w2")
    wait_until(lambda: "the worker was removed" in str(operator.pager.received), "the alert ends")
