"""A restored cluster runs nothing and sends nothing until `clusterctl resume`."""

from __future__ import annotations

import select
import socket
import time
from dataclasses import replace
from pathlib import Path

import pyrage
import pytest

from coordinator.api import records
from coordinator.cli.main import run
from coordinator.client import Refused
from coordinator.common.config.sections.alerts import AlertSettings, ChannelSettings
from coordinator.common.config.sections.backup import BackupSettings
from coordinator.common.config.sections.scaling import PoolScalingSettings, ScalingSettings
from coordinator.common.config.sections.tasks import SourceSettings
from coordinator.common.config.settings import ClusterConfig
from tests.support.app_cluster import app_cluster, wait_for_instances
from tests.support.cluster import Cluster
from tests.support.waiting import WAIT_S, wait_until

pytestmark = pytest.mark.full
APP = "tests.support.apps.schedules:app"
QUIET_S = 6.0
"""Longer than any of the held parts would take to start."""


def is_contacted(listener: socket.socket) -> bool:
    readable, _, _ = select.select([listener], [], [], 0)
    return bool(readable)


def test_a_restored_copy_is_idle_until_it_is_resumed(tmp_path: Path) -> None:
    """The hold covers every part that acts by itself, outlasts a restart, and keeps the pauses in the backup."""
    backup = str(tmp_path / "backup")
    ticks = tmp_path / "ticks"
    backups = tmp_path / "backups"
    backups.mkdir()
    job = records.CronJobSpec(id="tick", schedule="* * * * * *", command=["touch", str(ticks)])

    with (
        app_cluster(tmp_path / "old", APP, workers=1, stop_grace_s=0.1) as old,
        socket.create_server(("127.0.0.1", 0)) as broker,
        socket.create_server(("127.0.0.1", 0)) as pager,
    ):
        client = old.client()
        client.cron.apply([job])
        client.alerts.apply([records.AlertRule(name="always", condition="shards_unavailable >= 0", channels=["slack"])])
        client.schedules.create("often", "tick", user="ann", every_s=1)
        client.users.suspend("bob")
        suspended = client.tasks.submit("tick", user="bob")
        running = client.tasks.submit("hold", user="cy")
        wait_until(lambda: running.get().state == "running", "the task runs")
        wait_until(ticks.exists, "the job runs")
        assert run(["--config", str(old.config_path), "backup", "create", backup]) == 0
        for daemon_id in ("w1", "m1"):
            old.kill(daemon_id)

        def change(config: ClusterConfig) -> ClusterConfig:
            source = SourceSettings("queue", f"redis://127.0.0.1:{broker.getsockname()[1]}", tasks=("tick",))
            channel = ChannelSettings("slack", f"json://127.0.0.1:{pager.getsockname()[1]}/")
            recipient = str(pyrage.x25519.Identity.generate().to_public())
            return replace(
                config,
                placement=old.config.placement,
                workers=tuple(replace(each, app=APP, stop_grace_s=0.1, step_grace_s=0.1) for each in config.workers),
                tasks=replace(config.tasks, sources=(source,), lease_s=4),
                alerts=AlertSettings(interval_s=0.2, group_wait_s=0, channels=(channel,)),
                backup=BackupSettings(str(backups), (recipient,), warn_if_missing=False),
                scaling=ScalingSettings((PoolScalingSettings("other", instances_min=2),)),
                provisioner=replace(config.provisioner, app=APP),
            )

        with Cluster(tmp_path / "copy", masters=1, workers=1, change=change) as copy:
            command = ["--config", str(copy.config_path)]
            assert run([*command, "restore", "masters", backup, "--all", "--user-state"]) == 0
            ticks.unlink()
            copy.start()
            copy.wait_leader()
            assert run([*command, "restore", "shards", backup]) == 0
            for daemon_id in ("w1", "m1"):
                copy.kill(daemon_id)
            copy.start()
            copy.wait_ready()
            wait_for_instances(copy)

            client = copy.client(timeout_s=WAIT_S)
            counted = client.state.get("ann", "tick")
            last_run = client.schedules.get("often", user="ann").last_run
            running = client.tasks.handle(running.id)
            queued = client.tasks.submit("tick", user="dee")

            def signs_of_work() -> dict[str, bool]:
                return {
                    "schedule": client.schedules.get("often", user="ann").last_run != last_run,
                    "its task": client.state.get("ann", "tick") != counted,
                    "new task": bool(queued.get().attempts),
                    "interrupted task": len(running.get().attempts) > 1,
                    "cron": ticks.exists(),
                    "source": is_contacted(broker),
                    "alert": is_contacted(pager),
                    "backup": any(backups.iterdir()),
                    "provisioner": bool(client.instances.list().instances),
                }

            wait_until(lambda: running.get().state != "running", "the interrupted attempt is lost")
            time.sleep(QUIET_S)
            assert [name for name, has_worked in signs_of_work().items() if has_worked] == []
            assert any("`clusterctl resume`" in each for each in client.status().problems)
            assert "`clusterctl resume`" in queued.get().waiting_reason
            with pytest.raises(Refused, match="clusterctl resume"):
                client.cron.trigger("tick")

            assert run([*command, "resume"]) == 0
            wait_until(lambda: all(signs_of_work().values()), "every part works")
            assert not any("on hold" in each for each in client.status().problems)
            assert not client.tasks.handle(suspended.id).get().attempts
            assert run([*command, "resume"]) == 0
