"""The exported rules and dashboard, checked by promtool and a real Prometheus."""

from __future__ import annotations

import json
import math
import subprocess
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import requests
import yaml

from coordinator.api.v1.alert_types_pb2 import AlertRule
from coordinator.cli.main import run
from coordinator.common.config.settings import ClusterConfig
from coordinator.fleet.monitoring.alerts.prometheus import rule_groups
from coordinator.local.ports import free_ports
from tests.support.alert_cases import CASES
from tests.support.app_cluster import app_cluster
from tests.support.servers.programs import PROMETHEUS, require_program
from tests.support.waiting import WAIT_S, wait_until

pytestmark = pytest.mark.full

APP = """
from worker_agent import App, Context
from worker_agent.base.metrics import record

app = App()

@app.task(pool="gpt")
async def ask(ctx: Context) -> None:
    for metric in ("gpt_latency", "gpt_response_time", "gpt_thinking_time", "gpt_tokens_per_min"):
        record(metric, 6000)
    record("gpt_cached_input_percent", 50)
"""


def promtool(*arguments: str | Path) -> None:
    program = require_program(PROMETHEUS).with_name("promtool")
    result = subprocess.run([program, *arguments], capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr


def series(name: str, values: str, **labels: str) -> dict[str, str]:
    matchers = ",".join(f'{key}="{value}"' for key, value in {"job": "coordinator", "instance": "m1", **labels}.items())
    return {"series": f"{name}{{{matchers}}}", "values": values}


def test_rules_fire_on_time(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """Every exported rule fires after its duration and not before, although the leader changes during the wait."""
    assert run(["alerts", "export", "prometheus", "--built-in"]) == 0
    text = capsys.readouterr().out
    rules = {rule["alert"]: rule for group in yaml.safe_load(text)["groups"] for rule in group["rules"]}
    tests: list[dict[str, Any]] = []

    def expect(name: str, minutes: float, inputs: list[dict[str, str]], **labels: str) -> None:
        """Add a test whose condition becomes true at minute one."""
        alert = {"exp_labels": {"job": "coordinator", **labels}, "exp_annotations": rules[name]["annotations"]}
        checks = [
            {"alertname": name, "eval_time": f"{math.ceil(minutes)}m", "exp_alerts": []},
            {"alertname": name, "eval_time": f"{math.ceil(minutes) + 1}m", "exp_alerts": [alert]},
        ]
        tests.append({"name": name, "interval": "1m", "input_series": inputs, "alert_rule_test": checks})

    for case in CASES:
        scope, _, subject = case.subject.partition("/")
        metric, labels = f"coordinator_{scope}_{case.metric}", {scope: subject} if subject else {}
        inputs = [
            series(metric, f"{case.good} {case.bad} stale", **labels),
            series(metric, f"_ _ {case.bad}+0x12", instance="m2", **labels),
            series(metric, f"{case.bad}+0x12", job="other", **labels),
            *(series(f"coordinator_{scope}_{name}", f"{value}+0x12", **labels) for name, value in case.others),
        ]
        expect(case.rule, case.minutes, inputs, severity=case.severity, **labels)
    for values in ("1 0 0", "1 stale"):
        expect("quorum_lost", 1, [series("coordinator_is_leader", values)], severity="critical")
    expect("master_down", 5, [series("up", "1 0+0x6")], severity="warning", instance="m1")
    queued = series("coordinator_alert_notifications_queued", "0 1+0x12", channel="ops")
    expect("alert_delivery_failing", 10, [queued], severity="warning", channel="ops")
    assert {test["name"] for test in tests} == set(rules)
    (tmp_path / "rules.yml").write_text(text)
    (tmp_path / "tests.yml").write_text(json.dumps({"rule_files": ["rules.yml"], "tests": tests}))
    promtool("test", "rules", tmp_path / "tests.yml")


def test_unusual_rules_export(tmp_path: Path) -> None:
    """Names and summaries that are special to Prometheus still give a valid file."""
    condition = "not (avg(response_time, 2m) < 3s or queue_depth / slots < 2)"
    rule = AlertRule(name="5xx.by-pool", condition=condition, scope="pool", severity="info", summary="{{{ oops")
    (tmp_path / "rules.yml").write_text(yaml.safe_dump(rule_groups([rule], "eu fleet")))
    promtool("check", "rules", tmp_path / "rules.yml")


def test_dashboard_and_quorum_on_a_real_cluster(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """Every dashboard query returns data, and Prometheus notices a leader that has lost its followers."""
    program, address = require_program(PROMETHEUS), f"127.0.0.1:{free_ports(1)[0]}"
    assert run(["alerts", "export", "grafana"]) == 0
    panels = json.loads(capsys.readouterr().out)["panels"]
    queries = [target["expr"].replace("$job", "coordinator") for panel in panels for target in panel["targets"]]
    (tmp_path / "model_app.py").write_text(APP)

    def configure(config: ClusterConfig) -> ClusterConfig:
        return replace(config, monitoring=replace(config.monitoring, interval_s=0.5))

    def wait_for_data(query: str) -> None:
        def has_data() -> bool:
            try:
                response = requests.get(f"http://{address}/api/v1/query", {"query": query}, timeout=WAIT_S)
            except requests.ConnectionError:
                return False
            return response.ok and any(each["value"][1] != "NaN" for each in response.json()["data"]["result"])

        wait_until(has_data, query)

    with app_cluster(tmp_path, "model_app:app", masters=3, workers=1, change=configure) as cluster:
        assert run(["--config", str(cluster.config_path), "alerts", "export", "prometheus"]) == 0
        (tmp_path / "rules.yml").write_text(capsys.readouterr().out)
        targets = [master.http_address for master in cluster.config.masters]
        config = {
            "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
            "rule_files": ["rules.yml"],
            "scrape_configs": [{"job_name": "coordinator", "static_configs": [{"targets": targets}]}],
        }
        (tmp_path / "prometheus.yml").write_text(yaml.safe_dump(config))
        options = ["--config.file=prometheus.yml", "--storage.tsdb.path=tsdb", f"--web.listen-address={address}"]
        with subprocess.Popen([program, *options, "--log.level=warn"], cwd=tmp_path) as prometheus:
            try:
                cluster.client().tasks.submit("ask", {}, user="ann").result(timeout_s=WAIT_S)
                for query in queries:
                    wait_for_data(query)
                wait_for_data('ALERTS{alertname="gpt_52_latency_high", pool="gpt"}')
                wait_for_data('absent(ALERTS{alertname="quorum_lost"})')
                for follower in set(cluster.master_ids) - {cluster.wait_leader()}:
                    cluster.kill(follower)
                wait_for_data('ALERTS{alertname="quorum_lost"}')
            finally:
                prometheus.kill()
