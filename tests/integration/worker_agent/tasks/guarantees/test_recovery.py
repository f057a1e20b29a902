"""A shard that is recovered from a backup takes its tasks back in time, while their instances have gone on."""

import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from coordinator.common.config.sections.tasks import PoolSettings
from coordinator.common.config.settings import ClusterConfig
from tests.integration.worker_agent.tasks.guarantees.support import APP, Gate, history, wait_suspended
from tests.support.access import clusterctl
from tests.support.app_cluster import app_cluster
from tests.support.waiting import WAIT_S, wait_until

pytestmark = [pytest.mark.behaviour, pytest.mark.full]


def configure(config: ClusterConfig) -> ClusterConfig:
    """Give w1 the only copy of the only shard. The attempts of w2 outlast its loss."""
    w1, w2 = config.workers
    return replace(
        config,
        placement=replace(config.placement, shards=1, replicas=1),
        worker=replace(config.worker, app=""),
        workers=(replace(w1, app=""), replace(w2, stateless=True)),
        tasks=replace(config.tasks, lease_s=10 * WAIT_S, pools=(PoolSettings("default", cross_user_instances=True),)),
    )


def test_tasks_continue_from_the_backup(tmp_path: Path) -> None:
    """A running task whose later writes are lost gets a new attempt, and a signal that was lost is sent again."""
    with app_cluster(tmp_path / "cluster", APP, change=configure) as cluster:
        client, backup = cluster.client(), tmp_path / "backup"
        gate = Gate(client, str(tmp_path / "gate"))
        collector = client.tasks.submit("collect", user="ann")
        wait_suspended(collector)
        speaker = client.tasks.submit("speak", {"gate": gate.path}, user="bob")
        wait_until(lambda: speaker.get().outputs, "output is stored")
        clusterctl(cluster, f"backup create {backup}")
        collector.signal("go")
        collector.result(WAIT_S)
        for _ in range(2):  # After the second write, the instance has had the ack of the first.
            outputs = speaker.get().outputs
            wait_until(lambda: speaker.get().outputs > outputs, "more output is stored")  # noqa: B023
        cluster.kill("w1")
        shutil.rmtree(cluster.directory / "data/w1/shards")
        cluster.start(["w1"])
        (shard,) = client.shards.list().shards
        wait_until(lambda: client.shards.recover(shard.id, empty=True, dry_run=True), "the shard is known to be lost")
        clusterctl(cluster, f"shards recover {shard.id} --from-backup {backup} --accept-data-loss")
        assert history(client, "ann") == []
        collector.signal("go")
        gate.open("all")
        assert collector.result(WAIT_S) == []
        assert history(client, "ann") == [[]]
        assert [each.outcome for each in speaker.wait(WAIT_S).attempts] == ["lost", "succeeded"]
