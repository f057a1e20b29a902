"""Percentiles, availability and time filters on a real cluster, and Prometheus as the store of per-worker samples."""

from __future__ import annotations

import json
import re
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest
import requests
import yaml

from coordinator.api.records import LatencyRow
from coordinator.apps.dev.dashboard import running_dashboard
from coordinator.common.config.environment import CONFIG_VARIABLE
from coordinator.common.config.settings import ClusterConfig
from coordinator.local.local_cluster import LocalCluster
from coordinator.local.ports import free_ports
from tests.integration.coordinator.fleet.tasks.test_task_api import Cli
from tests.support.app_cluster import app_cluster
from tests.support.dashboard import Visitor
from tests.support.gateway import gateway_address
from tests.support.samples import blocks
from tests.support.servers.programs import PROMETHEUS, require_program
from tests.support.waiting import WAIT_S, wait_until
from tools.dev.environment import ROOT

pytestmark = [pytest.mark.behaviour, pytest.mark.full]

APP = """
from worker_agent import App, Context
from worker_agent.base.metrics import record

app = App()

@app.task(pool="gpt", priority="P4")
def ask(model_ms: int) -> None:
    record("gpt_response_time", model_ms)

@app.batch(size=9, wait_s=0.5, priority="P0")
def batched(items: list[int]) -> list[int]:
    return items

@app.task(priority="P5")
async def approve(ctx: Context) -> None:
    await ctx.wait_for("approval")

@app.task(attempts_max=1)
async def fail() -> None:
    raise ValueError("no such city")
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    def change(config: ClusterConfig) -> ClusterConfig:
        return replace(config, monitoring=replace(config.monitoring, interval_s=0.5))

    ((directory := tmp_path_factory.mktemp("cluster")) / "timed_app.py").write_text(APP)
    with app_cluster(directory, "timed_app:app", change=change) as running, pytest.MonkeyPatch.context() as patch:
        patch.setenv(CONFIG_VARIABLE, str(running.config_path))
        yield running


def wait_for_row(cluster: LocalCluster, task_class: str, metric: str, count: int) -> LatencyRow:
    def probe() -> LatencyRow | None:
        rows = cluster.client().metrics.latency(task_class=task_class)
        return next((row for row in rows if metric in row.latencies and row.latencies[metric].count == count), None)

    return wait_until(probe, f"{count} events of {metric} in {task_class}")


def iso(at_ms: int) -> str:
    return datetime.fromtimestamp(at_ms / 1000, UTC).replace(microsecond=at_ms % 1000 * 1000).isoformat()


def test_percentiles_of_all_instances(cluster: LocalCluster, capsys: pytest.CaptureFixture[str]) -> None:
    client, cli = cluster.client(), Cli(capsys)
    for handle in [client.tasks.submit("ask", {"model_ms": ms}) for ms in [100] * 18 + [5_000, 20_000]]:
        handle.result(WAIT_S)
    found = wait_for_row(cluster, "P4", "gpt_response_time", 20).latencies["gpt_response_time"]
    assert (found.p50_ms, found.p95_ms, found.p99_ms) == pytest.approx((100, 5_000, 20_000), rel=0.03)
    wait_for_row(cluster, "P4", "wait_time", 20)
    wait_until(
        lambda: client.metrics.current("class").get("P4", {}).get("gpt_response_time_p95") == found.p95_ms,
        "it is current",
    )
    assert "gpt P4 gpt_response_time 20 101ms 5.0s 19s" in " ".join(cli("metrics latency").split())
    assert "No tasks" in cli("metrics latency --until 1h")
    assert "19s" in cli("metrics query gpt_response_time_p99 --pool gpt --step 1d")


def test_the_sla_ends_at_the_handler_and_a_wait_is_not_latency(cluster: LocalCluster) -> None:
    """A batch is claimed at once but starts late. The waiting task's start is known while it still waits."""
    client = cluster.client()
    waiter = client.tasks.submit("approve", {}, user="ann")
    wait_for_row(cluster, "P5", "wait_time", 1)
    wait_until(lambda: waiter.get().wait, "it waits")
    started_s = time.monotonic()
    client.tasks.submit("batched", {"items": 1}).result(WAIT_S)
    late = wait_for_row(cluster, "P0", "wait_time", 1)
    assert (late.sla_percent, late.latencies["wait_time"].p50_ms > 450) == (0, True)
    waited_ms = 1000 * (time.monotonic() - started_s)
    waiter.signal("approval", True)
    task = waiter.wait(WAIT_S)
    completion_ms = wait_for_row(cluster, "P5", "response_time", 1).latencies["response_time"].p50_ms
    assert completion_ms < 1.03 * (task.finished_unix_ms - task.submitted_unix_ms - waited_ms) + 250


def test_time_filters_ids_and_errors(cluster: LocalCluster, capsys: pytest.CaptureFixture[str]) -> None:
    """The client, the commands, the gateway and the dashboard agree, and a reader sees no error."""
    client, cli = cluster.client(), Cli(capsys)
    first, second = (client.tasks.submit("fail", {}).wait(WAIT_S) for _ in range(2))
    at_ms = first.submitted_unix_ms
    assert [task.id for task in client.tasks.list(name="fail", until_ms=at_ms).tasks] == [first.id]
    assert [task.error for task in client.queues.dead(since_ms=at_ms + 1).tasks] == ["ValueError: no such city"]
    assert re.findall(r"[0-9a-f]{16}-\w+", cli(f"tasks list --name fail --since {iso(at_ms + 1)}")) == [second.id]
    assert "later than --until" in cli("tasks list --since 1h --until 2h", 2)
    secrets = {role: client.tokens.create(role, role=role) for role in ("operator", "reader")}
    url, headers = f"http://{gateway_address(cluster, 'w1')}/v1/tasks", {"Authorization": f"Bearer {secrets['reader']}"}

    def listed() -> list[str]:
        page = requests.get(url, {"name": "fail", "until": iso(at_ms)}, headers=headers, timeout=WAIT_S).json()
        return [each["id"] for each in page.get("tasks", ())]

    assert wait_until(listed, "the gateway knows the token") == [first.id]
    assert requests.get(url, {"since": "today"}, headers=headers, timeout=WAIT_S).status_code == 400
    (event,) = client.events(latest=1, kind="token")
    assert event.message in cli(f"events --since {iso(event.at_unix_ms)}")
    assert event.message not in cli(f"events --until {iso(event.at_unix_ms - 1)}")
    with running_dashboard(cluster) as address:
        for role, secret in secrets.items():
            visitor = Visitor(f"http://{address}").sign_in(secret)
            text = visitor.get(f"/tasks?name=fail&until={iso(at_ms)[:-6]}").text
            assert (text.count(f">{first.id}<"), text.count(f">{second.id}<")) == (2, 1)
            assert ("no such city" in text) == (role == "operator")
        for page in ("", "latency", "scaling", "cron", "events"):
            response = visitor.get(f"/{page}?since=2020-01-01T00:00&until=2020-01-02T00:00")
            assert (response.status_code, "data-figure" in response.text) == (200, False)
            assert page == "scaling" or visitor.get(f"/{page}?since=yesterday").status_code == 400


@contextmanager
def prometheus(directory: Path) -> Iterator[str]:
    address = f"127.0.0.1:{free_ports(1)[0]}"
    compose = yaml.safe_load((ROOT / "tools/deploy/compose/compose.yaml").read_text())
    (retention,) = (each for each in compose["services"]["prometheus"]["command"] if "retention" in each)
    options = ["--config.file=prometheus.yml", "--storage.tsdb.path=tsdb", f"--web.listen-address={address}", retention]
    with subprocess.Popen([require_program(PROMETHEUS), *options, "--log.level=warn"], cwd=directory) as process:
        try:
            yield address
        finally:
            process.terminate()


def query(address: str, text: str) -> list[Any]:
    with suppress(requests.ConnectionError):
        if (response := requests.get(f"http://{address}/api/v1/query", {"query": text}, timeout=WAIT_S)).ok:
            return [each for each in response.json()["data"]["result"] if each["value"][1] != "NaN"]
    return []


def test_prometheus_keeps_the_samples_of_each_worker(cluster: LocalCluster, tmp_path: Path) -> None:
    """The guide's configuration and queries work, and the samples outlast a restart without any target."""
    settings, queries = blocks("operate/monitoring.md", "Every sample of every worker")
    config, examples = yaml.safe_load(settings), queries.splitlines()
    config["global"]["scrape_interval"] = "500ms"
    masters = [each.http_address for each in cluster.config.masters]
    workers = [each.node.http_address for each in cluster.client().nodes.list().nodes]
    for job, targets in zip(config["scrape_configs"], (masters, workers), strict=True):
        job["static_configs"] = [{"targets": targets}]
    (tmp_path / "prometheus.yml").write_text(json.dumps(config))
    names = "cpu_percent memory_percent disk_read_rate disk_write_rate network_receive_rate network_send_rate"
    stored = [f"count_over_time(coordinator_node_{name}[30d]) > 1" for name in names.split()]

    def has_data() -> bool:
        cluster.client().tasks.submit("ask", {"model_ms": 100}, priority="P3").result(WAIT_S)
        return all(query(address, each) for each in examples) and all(len(query(address, each)) == 2 for each in stored)

    for _ in range(2):
        with prometheus(tmp_path) as address:
            wait_until(has_data, "every query has data")
    (tmp_path / "prometheus.yml").write_text("{}")
    with prometheus(tmp_path) as address:
        for each in stored:
            rows = wait_until(lambda: query(address, each), each)  # noqa: B023
            assert {row["metric"]["node"] for row in rows} == {"w1", "w2"}


@pytest.mark.campaign
def test_an_outage_of_every_master_is_downtime_and_loses_no_event(cluster: LocalCluster) -> None:
    """The events are the last thing that the master hears before it is killed."""
    client = cluster.client()
    wait_until(lambda: client.metrics.availability().percent is not None, "measuring has begun")
    for _ in range(5):
        client.tasks.submit("ask", {"model_ms": 100}, priority="P2").result(WAIT_S)
    cluster.kill("m1")
    time.sleep(5)
    cluster.start(["m1"])
    cluster.wait_ready()
    wait_for_row(cluster, "P2", "gpt_response_time", 5)
    wait_until(lambda: client.metrics.availability().downtime_s >= 4, "the outage is counted")
    wait_until(lambda: client.metrics.current()[""].get("availability_percent", 100) < 99.99, "rules can see it")
