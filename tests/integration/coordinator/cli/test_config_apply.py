"""`clusterctl config apply` changes a running cluster, and the change lasts."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path

import pyrage
import pytest

from coordinator.client import ClusterClient, connect
from coordinator.common.config.loader import render
from coordinator.common.config.sections.backup import BackupSettings
from coordinator.common.config.sections.scaling import PoolScalingSettings, ScalingSettings
from coordinator.common.config.settings import ClusterConfig
from coordinator.features.backups.location import Location
from coordinator.fleet.tasks.model import DEFAULT_SLOTS
from tests.support.cluster import Cluster
from tests.support.forking import run_clusterctl
from tests.support.serving import APP, Served, loopback_hosts
from tests.support.waiting import wait_until


def clusterctl(config: Path, *arguments: str | Path) -> str:
    result = run_clusterctl("--config", config, *arguments)
    assert result.returncode == 0, result.stderr
    return result.stdout


def apply(config: Path, text: str, *options: str) -> str:
    file = config.with_name("policy.toml")
    file.write_text(text)
    return clusterctl(config, "config", "apply", file, *options)


def with_app(config: ClusterConfig) -> ClusterConfig:
    return replace(config, workers=tuple(replace(each, app=APP, slots=0) for each in config.workers))


def slots(client: ClusterClient) -> int:
    instance = client.tasks.catalog().instances.get("w1")
    return instance.slots["gpt"] if instance else 0


def maximums(client: ClusterClient) -> dict[str, int]:
    return {each.pool: each.instances_max for each in client.scaling.status().pools}


def test_a_pool_is_added_changed_and_removed(tmp_path: Path) -> None:
    """The autoscaler follows each change, the worker keeps its slots, and a refused file changes nothing."""
    with Cluster(tmp_path, masters=1, workers=1, change=with_app) as cluster:
        cluster.start()
        cluster.wait_leader()
        client = cluster.client()
        config = cluster.config_path
        wait_until(lambda: slots(client) > DEFAULT_SLOTS, "the pool is elastic")

        table = "[scaling.pools.gpt]\ninstances_max = 3\n"
        assert "[scaling.pools.gpt] added\n+ instances_max = 3\n" in apply(config, table, "--dry-run")
        invalid = tmp_path / "invalid.toml"
        invalid.write_text(table + "[backup]\nkeep = 0\n")
        assert "backup.keep" in run_clusterctl("--config", config, "config", "apply", invalid).stderr
        apply(config, "[backup]\nkeep = 90\n")
        invalid.write_text("[backup]\ninterval_s = 3600\n")
        assert "deletes backups" in run_clusterctl("--config", config, "config", "apply", invalid).stderr
        invalid.write_text("[scaling.pools.gtp]")
        assert "has no pool 'gtp'" in " ".join(
            run_clusterctl("--config", config, "config", "apply", invalid).stderr.split()
        )
        assert not maximums(client)

        apply(config, table)
        wait_until(lambda: client.scaling.status("gpt").pools[0].desired == 1, "the autoscaler runs")
        assert slots(client) > DEFAULT_SLOTS
        assert not json.loads(apply(config, table, "-o", "json"))["applied"]
        assert "--prune removes it" in clusterctl(config, "config", "apply")

        assert "- instances_max = 3\n+ instances_max = 100\n" in apply(config, "[scaling.pools.gpt]")
        assert maximums(client) == {"gpt": 100}
        shown_again = apply(config, clusterctl(config, "config", "show"))
        assert "no difference" in shown_again
        assert "no backup is taken" in shown_again

        assert "[scaling.pools.gpt] removed" in apply(config, "", "--prune")
        assert not maximums(client)


@pytest.mark.full
def test_serve_scales_without_a_restart(tmp_path: Path) -> None:
    """A cluster that started with the defaults starts an instance, and stops it when the limits change again."""
    served = Served(tmp_path / "fleet", *loopback_hosts(1))
    try:
        served.start("--host", served.host, "--app", APP)
        served.wait_serving()
        served.config.write_text(served.config.read_text() + "[scaling.pools.gpt]\ninstances_min = 2\n")
        clusterctl(served.config, "config", "apply")
        with connect(config=served.config) as client:
            wait_until(lambda: client.scaling.status("gpt").pools[0].ready == 2, "an instance has started")
            assert served.chat("ann", "hello")[0] == 200
            apply(served.config, "[scaling.pools.gpt]\ninstances_max = 1\n")
            wait_until(lambda: len(client.nodes.list().nodes) == 1, "the instance is gone")
    finally:
        served.kill()


@pytest.mark.full
def test_the_policy_survives_a_failover_a_restart_and_a_restore(tmp_path: Path) -> None:
    """The files keep their old tables throughout, and a shorter interval does not wait for the longer one to end."""
    key = pyrage.x25519.Identity.generate()
    url = str(tmp_path / "backups")
    Path(url).mkdir()

    def change(config: ClusterConfig) -> ClusterConfig:
        return replace(
            with_app(config),
            backup=BackupSettings(url, (str(key.to_public()),), warn_if_missing=False),
            scaling=ScalingSettings((PoolScalingSettings("gpt", instances_max=2),)),
            placement=replace(config.placement, shards=4, replicas=1),
            state=replace(config.state, min_in_sync=1),
        )

    with Cluster(tmp_path / "old", masters=3, workers=1, change=change) as cluster:
        cluster.start()
        cluster.wait_ready()
        client = cluster.client()
        (first,) = wait_until(Location(url).backups, "the first backup")
        apply(cluster.config_path, "[backup]\ninterval_s = 5\nkeep = 1\n[scaling.pools.gpt]\ninstances_max = 3\n")
        wait_until(lambda: first not in Location(url).backups(), "a newer backup replaces it")

        leader = cluster.wait_leader()
        cluster.kill(leader)
        cluster.wait_leader(other_than=leader)
        assert maximums(client) == {"gpt": 3}
        newest = Location(url).backups()[-1]
        wait_until(lambda: newest not in Location(url).backups(), "the next leader keeps the schedule")

        edited = ScalingSettings((PoolScalingSettings("gpt", instances_max=9),))
        cluster.config_path.write_text(render(replace(cluster.config, scaling=edited)))
        cluster.start([leader])
        log = cluster.process(leader).log
        wait_until(lambda: "[scaling.pools.gpt] in this master's file is overridden" in log.read_text(), "a warning")
        assert not any("different cluster.toml" in each for each in client.status().problems)
        before = json.loads(clusterctl(cluster.config_path, "config", "show", "-o", "json"))

    (tmp_path / "key").write_text(str(key))
    served = Served(tmp_path / "new", *loopback_hosts(1))
    clusterctl(cluster.config_path, "restore", "cluster", url, served.directory, "--identity", tmp_path / "key")
    try:
        served.start("--host", served.host, "--app", APP)
        served.wait_serving()
        after = json.loads(clusterctl(served.config, "config", "show", "-o", "json"))
        assert after == before | {"backup_masters": ["m1"]}
    finally:
        served.kill()


@pytest.mark.full
def test_a_table_for_an_unknown_pool_starts_nothing(tmp_path: Path) -> None:
    """Every command that can know gives the same error, and the pool with the right name is scaled."""

    def change(config: ClusterConfig) -> ClusterConfig:
        pools = (PoolScalingSettings("gtp"), PoolScalingSettings("gpt", policy="rules", instances_min=2))
        return replace(
            with_app(config), worker=replace(config.worker, app=APP, slots=0), scaling=ScalingSettings(pools)
        )

    with Cluster(tmp_path, masters=1, workers=1, change=change) as cluster:
        cluster.start()
        cluster.wait_leader()
        client = cluster.client()
        wait_until(lambda: client.scaling.status("gpt").pools[0].ready == 2, "the other pool has grown")
        for command in ("config check", "config apply --dry-run", "status", "scale status"):
            result = run_clusterctl("--config", cluster.config_path, *command.split())
            assert " ".join((result.stdout + result.stderr).split()).count("has no pool 'gtp'") == 1, command
        wait_until(lambda: len(client.instances.list().instances) == 1, "only that pool has an instance")
        [instance] = client.instances.list().instances
        assert client.tasks.catalog().instances[instance.id].slots == {"gpt": DEFAULT_SLOTS}  # Because of "rules".
