"""Jobs that belong to servers, through the CLI on a real cluster: root, every machine, alerts and re-creation."""

from __future__ import annotations

import json
import os
import sys
from dataclasses import replace

import pytest

from coordinator.common.config.sections.alerts import AlertSettings, ChannelSettings
from tests.support.cluster import Cluster
from tests.support.forking import run_clusterctl
from tests.support.servers.notifications import Webhook
from tests.support.waiting import wait_until

LEAP_DAY = "0 0 29 2 *"

pytestmark = [pytest.mark.full, pytest.mark.skipif(sys.platform != "linux", reason="needs Linux's programs")]


@pytest.fixture(scope="module")
def hooks(tmp_path_factory):
    with Webhook(tmp_path_factory.mktemp("slack")) as slack, Webhook(tmp_path_factory.mktemp("billing")) as billing:
        yield {"slack": slack, "billing": billing}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory, hooks):
    def configure(config):
        channels = tuple(ChannelSettings(name, hook.url) for name, hook in hooks.items())
        first, second = config.workers
        return replace(
            config,
            workers=(first, replace(second, allow_root_jobs=True)),
            alerts=AlertSettings(interval_s=0.2, group_wait_s=0, group_interval_s=0, channels=channels),
            monitoring=replace(config.monitoring, interval_s=0.5),
            placement=replace(config.placement, shards=2, replicas=1),
        )

    with Cluster(tmp_path_factory.mktemp("cluster"), masters=1, workers=2, change=configure) as running:
        running.start()
        running.wait_ready()
        yield running


def cron(cluster, *arguments, status=0):
    done = run_clusterctl("--config", cluster.config_path, "cron", *arguments)
    assert done.returncode == status, done.stderr
    return done.stdout + done.stderr


def apply(cluster, job_set, *jobs):
    path = cluster.config_path.with_name(f"{job_set}.json")
    path.write_text(json.dumps({"set": job_set, "jobs": [{"schedule": LEAP_DAY, **job} for job in jobs]}))
    cron(cluster, "apply", path)
    client = cluster.client().cron
    wait_until(lambda: all(each.job.owner or each.job.spec.every_machine for each in client.list().jobs), "owners")


def launches(cluster, job_id, state, count=1):
    def find():
        found = [each for each in cluster.client().cron.history(job_id=job_id).launches if each.state == state]
        return len(found) == count and found

    return wait_until(find, f"{count} {state} launches of {job_id}")


@pytest.mark.skipif(sys.platform != "linux" or os.geteuid() != 0, reason="needs root")
def test_a_root_job_reads_other_users_files_on_the_worker_that_allows_it(cluster, tmp_path):
    """It starts in root's home."""
    private = tmp_path / "private"
    private.mkdir(0o700)
    (private / "file").write_text("theirs\n")
    os.chown(private, 65534, 65534)
    command = ["sh", "-c", f"cat {private}/file; pwd"]
    apply(cluster, "root", {"id": "backup", "command": command, "user": "root", "working_directory": "~"})
    cron(cluster, "trigger", "backup")
    (launch,) = launches(cluster, "backup", "succeeded")
    assert (launch.worker, launch.output) == ("w2", b"theirs\n/root\n")


def test_a_job_runs_on_every_machine_with_a_history_for_each(cluster):
    """The list can be applied again, and a command about one run asks for a copy."""
    apply(cluster, "all", {"id": "rotate", "command": ["printenv", "LAUNCH_WORKER"], "every_machine": True})
    cron(cluster, "trigger", "rotate")
    runs = {(each.job_id, each.output) for each in launches(cluster, "rotate", "succeeded", count=2)}
    assert runs == {("rotate@w1", b"w1\n"), ("rotate@w2", b"w2\n")}
    assert cron(cluster, "logs", "rotate@w2") == "w2\n"
    assert "rotate@w1, rotate@w2" in cron(cluster, "logs", "rotate", status=1)
    assert "rotate@w2" in cron(cluster, "show", "rotate")

    exported = cluster.config_path.with_name("rotate.yaml")
    exported.write_text(cron(cluster, "show", "rotate", "-o", "yaml"))
    assert cron(cluster, "apply", exported) == "unchanged: rotate\n"
    cron(cluster, "delete", "rotate")
    assert "rotate" not in cron(cluster, "list")


def test_each_failing_job_has_its_alert_channel_and_output(cluster, hooks):
    """The first does not hide the next, and the list of alerts, which every role may read, has no output."""

    def failing(job_id):
        return {"id": job_id, "command": ["sh", "-c", "echo $LAUNCH_JOB broke; exit 3"]}

    def has_heard(channel, text):
        return any(text in each["message"] for each in hooks[channel].received)

    apply(cluster, "failing", failing("first"), failing("second"), failing("bill") | {"alert_channel": "billing"})
    for job_id, channel in (("first", "slack"), ("second", "slack"), ("bill", "billing")):
        cron(cluster, "trigger", job_id)
        wait_until(lambda job_id=job_id, channel=channel: has_heard(channel, f"| {job_id} broke"), f"{job_id}'s alert")
    assert not has_heard("slack", "job/bill")
    assert not has_heard("billing", "job/first")
    alerts = [each.alert for each in cluster.client().alerts.list().alerts if each.alert.rule == "cron_jobs_failing"]
    assert [alert.subject for alert in alerts] == ["job/bill", "job/first", "job/second"]
    assert "broke" not in repr(alerts)

    cron(cluster, "pause", "bill")
    wait_until(lambda: has_heard("billing", "job/bill: resolved"), "the end of the alert")


def test_a_job_that_is_created_again_waits_for_its_old_run(cluster, tmp_path):
    """The old run's result then appears in its history."""
    gate = tmp_path / "gate"
    job = {"id": "long", "command": ["sh", "-c", f"until [ -e {gate} ]; do sleep 0.05; done"]}
    apply(cluster, "long", job)
    cron(cluster, "trigger", "long")
    launches(cluster, "long", "running")
    cron(cluster, "delete", "long")
    apply(cluster, "long", job)
    assert "still running" in cron(cluster, "trigger", "long", status=1)
    gate.touch()
    launches(cluster, "long", "succeeded")
    assert cluster.client().cron.list(job_id="long").jobs[0].job.spec.retry == "never"
