"""Alerts on real masters, from a metric to a webhook."""

from __future__ import annotations

import json
import socket
from collections.abc import Iterator
from dataclasses import replace

import pytest

from coordinator.api.records import AlertRule
from coordinator.cli.main import run
from coordinator.common.config.sections.alerts import AlertSettings, ChannelSettings
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model.errors import InvalidRequest
from coordinator.local.local_cluster import LocalCluster
from tests.support.cluster import Cluster
from tests.support.servers.notifications import SECRET, Webhook
from tests.support.waiting import wait_until


@pytest.fixture(scope="module")
def webhook(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Webhook]:
    with Webhook(tmp_path_factory.mktemp("webhook")) as server:
        yield server


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory, webhook: Webhook) -> Iterator[LocalCluster]:
    def configure(config: ClusterConfig) -> ClusterConfig:
        hung_url = f"json://127.0.0.1:{hung.getsockname()[1]}/{SECRET}?rto=3600"
        channels = (ChannelSettings("hung", hung_url), ChannelSettings("ops", webhook.url))
        return replace(
            config,
            alerts=AlertSettings(interval_s=0.2, group_wait_s=0, group_interval_s=0, channels=channels),
            monitoring=replace(config.monitoring, interval_s=0.5),
            placement=replace(config.placement, shards=2, replicas=1),
        )

    with (
        socket.create_server(("127.0.0.1", 0)) as hung,
        Cluster(tmp_path_factory.mktemp("cluster"), masters=3, workers=1, change=configure) as running,
    ):
        running.start()
        running.wait_ready()
        yield running
        assert not any(SECRET in running.process(master).log.read_text() for master in running.master_ids)


def received(webhook: Webhook, title: str) -> str:
    """Wait for a message and return its body."""
    return str(wait_until(lambda: [m for m in webhook.received if title in m["title"]], title)[0]["message"])


def clusterctl(cluster: LocalCluster, *arguments: str) -> int:
    return run(["--config", str(cluster.config_path), "alerts", *arguments])


@pytest.mark.smoke("alerts")
def test_apply_notify_and_silence(cluster: LocalCluster, webhook: Webhook, capsys: pytest.CaptureFixture[str]) -> None:
    """An applied rule fires on a real metric. While one channel hangs, the other delivers and commands commit."""
    alerts, path = cluster.client().alerts, cluster.config_path.with_name("alerts.yaml")
    path.write_text("alerts: [{name: memory, condition: memory_bytes > 1MiB, channels: [hung, ops]}]")
    assert clusterctl(cluster, "apply", str(path)) == 0
    assert "node/w1: memory_bytes=" in received(webhook, "WARNING: memory")

    before = list(alerts.rules())
    with pytest.raises(InvalidRequest, match=r"alerts\[1\].*column 5"):
        alerts.apply([AlertRule(name="memory", condition="slots > 1"), AlertRule(name="bad", condition="1 < cpu")])
    assert list(alerts.rules()) == before

    assert clusterctl(cluster, "silence", "memroy") == 1
    assert clusterctl(cluster, "silence", "memory", "--subject", "w1") == 1
    capsys.readouterr()
    assert clusterctl(cluster, "silence", "mem*", "--subject", "node/w1", "-o", "json") == 0
    silence_id = json.loads(capsys.readouterr().out)["id"]
    assert clusterctl(cluster, "list") == clusterctl(cluster, "rules") == 0
    assert "silenced" in capsys.readouterr().out
    assert clusterctl(cluster, "unsilence", silence_id) == 0
    listed = alerts.list()
    assert [view.state for view in listed.alerts if view.alert.rule == "memory"] == ["firing"]
    assert (listed.channels[0].name, listed.channels[0].queued, listed.channels[0].error) == ("hung", 1, "")
    assert SECRET not in str(listed)
    assert clusterctl(cluster, "delete", "memory") == 0


def test_the_list_shows_current_values(cluster: LocalCluster) -> None:
    """The values follow the metric after the alert has fired."""
    alerts, seen = cluster.client().alerts, set[str]()
    alerts.apply([AlertRule(name="switches", condition="context_switches >= 0")])

    def has_changed() -> bool:
        seen.update(view.alert.values for view in alerts.list().alerts if view.alert.rule == "switches")
        return len(seen) > 1

    wait_until(has_changed, "the values change")
    assert clusterctl(cluster, "delete", "switches") == 0


@pytest.mark.full
def test_channel_test(cluster: LocalCluster, webhook: Webhook, capsys: pytest.CaptureFixture[str]) -> None:
    """`alerts test` reports a failure, succeeds once the channel works, and resolves its alert."""
    webhook.status = 500
    assert clusterctl(cluster, "test", "ops") == 1
    assert "status 500" in capsys.readouterr().out
    webhook.status = 200
    assert "this was a test" in received(webhook, "RESOLVED: (test)")
    assert clusterctl(cluster, "test", "ops") == 0
    assert clusterctl(cluster, "test", "nowhere") == 1


@pytest.mark.full
def test_resolved_after_channel_and_leader_failure(cluster: LocalCluster, webhook: Webhook) -> None:
    """A worker outage raises shard and cron alerts. The resolved message survives a failed channel and a failover."""
    client, jobs = cluster.client(), cluster.config_path.with_name("jobs.yaml")
    jobs.write_text(
        "{id: tick, schedule: '* * * * * *', command: ['true'], start_deadline_s: 0.5, catch_up: none, overlap: allow}"
    )
    client.alerts.apply([AlertRule(name="outage", condition="shards_unavailable > 0", channels=["ops"])])
    client.alerts.apply([AlertRule(name="stalled", condition="cron_stalled > 0", duration_s=3)])
    cluster.kill("w1")
    assert "shards_unavailable=2" in received(webhook, "WARNING: outage")
    assert run(["--config", str(cluster.config_path), "cron", "apply", str(jobs)]) == 0

    def states() -> dict[str, str]:
        return {view.alert.rule: view.state for view in client.alerts.list().alerts}

    wait_until(lambda: states().get("stalled") == "firing", "the job has no worker")
    webhook.status = 503
    cluster.start(["w1"])
    wait_until(lambda: "channel ops is failing" in str(client.status()), "the delivery fails")
    wait_until(lambda: "cron_runs_missed" in states(), "the missed runs are recorded")
    leader = cluster.wait_leader()
    cluster.kill(leader)
    webhook.status = 200
    assert received(webhook, "RESOLVED: outage") == "cluster: resolved (the condition is false)"
    assert states()["cron_runs_missed"] == "firing"
    cluster.start([leader])
