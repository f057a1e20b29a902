"""Three real masters: elections, consistent responses, recovery from kill -9 and restarts, and startup errors."""

from __future__ import annotations

import json
import os
import signal
import socket
import subprocess
import sys
import urllib.error
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import grpc
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc

from coordinator.api import records
from coordinator.client import ClusterClient
from coordinator.common.config.settings import MasterSettings, PlacementSettings
from coordinator.common.model.errors import InvalidRequest, NoLeader, RefusalReason, Refused, TimedOut
from coordinator.common.tls import tls
from coordinator.common.tls.certificates import Role
from coordinator.local.local_cluster import LocalCluster
from tests.support.cluster import Cluster, unique_name
from tests.support.faults.freezing import freeze
from tests.support.forking import ForkedDaemon
from tests.support.waiting import WAIT_S, wait_until

SHARDS = PlacementSettings().shards


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[LocalCluster]:
    """Start three masters for a test that kills some, and wait for a leader."""
    with Cluster(tmp_path, masters=3, workers=0, tests_elections=True) as running:
        running.start()
        running.wait_leader()
        yield running


def run_master(cluster: LocalCluster, master_id: str, log: Path) -> tuple[int | None, str]:
    """Run a master until it exits, and return its exit status and its output."""
    log.unlink(missing_ok=True)
    daemon = ForkedDaemon("coordinator", master_id, cluster.config_path, log)
    daemon.start()
    daemon.wait(WAIT_S)
    return daemon.exit_status, log.read_text()


def get_json(address: str) -> tuple[int, dict[str, Any]]:
    """Return the status code and document of /health."""
    try:
        with urllib.request.urlopen(f"http://{address}/health", timeout=WAIT_S) as response:
            return int(response.status), json.load(response)
    except urllib.error.HTTPError as error:
        with error:
            return error.code, json.load(error)


def test_every_master_returns_the_same_status(shared_cluster: LocalCluster) -> None:
    """Followers forward the request, so every master returns the leader's view."""
    answers = [shared_cluster.client([master_id]).status() for master_id in shared_cluster.master_ids]
    assert len({(answer.cluster_id, answer.leader_id) for answer in answers}) == 1
    assert len({answer.shards for answer in answers}) == 1
    for answer in answers:
        assert sorted((master.id, master.role == "leader") for master in answer.masters) == [
            (master_id, master_id == answer.leader_id) for master_id in shared_cluster.master_ids
        ]


@pytest.mark.full
def test_stale_read_needs_no_quorum(cluster: LocalCluster) -> None:
    """With two of three masters down, the last one serves stale reads and refuses calls that need a quorum."""
    for master_id in ("m1", "m2"):
        cluster.kill(master_id)
    client = cluster.client(["m3"], timeout_s=5.0)
    status = client.status(stale=True)
    assert status.shards == SHARDS
    assert [master.id for master in status.masters if master.role == "unreachable"] == ["m1", "m2"]
    assert "no quorum: only 1 of 3 masters respond; changes require 2" in status.problems[0]
    with pytest.raises((NoLeader, TimedOut)):
        client.change_settings(rebalance_paused=True)


@pytest.mark.smoke("Raft")
def test_killed_leader_is_replaced_without_losing_writes(cluster: LocalCluster) -> None:
    """After kill -9 of the leader, another master leads with every acknowledged write, and the old leader rejoins."""
    leader = cluster.wait_leader()
    cluster.client().change_settings(rebalance_paused=True, replicas=3)
    cluster_id = cluster.client().status().cluster_id
    cluster.kill(leader)
    successor = cluster.wait_leader(other_than=leader)
    status = cluster.client().status()
    assert status.leader_id == successor != leader
    assert status.cluster_id == cluster_id
    assert any("no worker is admitted" in problem for problem in status.problems)
    assert (status.settings.rebalance_paused, status.settings.replicas) == (True, 3)

    cluster.start([leader])
    client = cluster.client([leader])
    own = wait_until(lambda: client.status(), f"{leader} answers again")
    assert own.cluster_id == cluster_id
    assert wait_until(
        lambda: all(master.role != "unreachable" for master in client.masters.list().masters),
        "all masters answer",
    )


@pytest.mark.full
@pytest.mark.skipif(sys.platform == "win32", reason="SIGSTOP is POSIX's")
def test_forwarded_calls_are_retried_when_the_leader_hangs(cluster: LocalCluster) -> None:
    """Calls forwarded to a paused leader are retried on its successor. The old leader resumes as a follower."""
    leader = cluster.wait_leader()
    followers = [master_id for master_id in cluster.master_ids if master_id != leader]
    client = cluster.client(followers)
    process_id = cluster.process(leader).process_id
    assert process_id is not None
    freeze(process_id)
    assert client.status().leader_id in followers
    os.kill(process_id, signal.SIGCONT)
    wait_until(lambda: not any(master.problem for master in client.masters.list().masters), "all masters answer")
    assert client.status().leader_id in followers


@pytest.mark.full
def test_all_masters_restarted_keep_the_state(cluster: LocalCluster) -> None:
    """After all three masters are killed, they restart with the same cluster id, settings and event log."""
    client = cluster.client()
    client.change_settings(replicas=3)
    split = client.shards.split(7)
    before = client.status()
    event_log = [event.message for event in client.events()]
    for master_id in cluster.master_ids:
        cluster.kill(master_id)
    cluster.start()
    cluster.wait_leader()
    after = cluster.client().status()
    assert (after.cluster_id, after.shards, after.settings) == (before.cluster_id, SHARDS + 1, before.settings)
    assert [event.message for event in cluster.client().events()][: len(event_log)] == event_log
    shards = cluster.client().shards.list(shard_ids=[split.lower_shard_id, split.upper_shard_id]).shards
    assert shards[0].hi == shards[1].lo


@pytest.mark.full
def test_masters_stop_cleanly_and_the_leader_hands_over(cluster: LocalCluster) -> None:
    """On SIGTERM, the leader transfers leadership and exits with status 0."""
    leader = cluster.wait_leader()
    assert cluster.stop([leader]) == []
    assert cluster.process(leader).exit_status == 0
    cluster.wait_leader(other_than=leader)
    assert "leadership transfer failed" not in cluster.process(leader).log.read_text()


def test_write_through_one_master_is_readable_through_any_other(shared_cluster: LocalCluster) -> None:
    """A change through one master is visible to a linearizable read through any other. Errors keep their type."""
    first, second, third = (shared_cluster.client([master_id]) for master_id in shared_cluster.master_ids)
    assert first.change_settings(cron_paused=True).settings.cron_paused
    assert second.status().settings.cron_paused
    assert third.change_settings(cron_paused=False).settings.cron_paused is False
    halves = second.shards.split(first.shards.list().shards[0].id)
    assert {shard.id for shard in third.shards.list().shards} >= {halves.lower_shard_id, halves.upper_shard_id}
    assert first.shards.merge(halves.lower_shard_id, halves.upper_shard_id).shard_id
    with pytest.raises(Refused) as caught:
        third.nodes.drain("w9")
    assert caught.value.reason is RefusalReason.NOT_FOUND
    with pytest.raises(Refused) as caught:
        second.moves.abort(4711)
    assert caught.value.reason is RefusalReason.NOT_FOUND


def test_a_request_that_is_repeated_applies_once(shared_cluster: LocalCluster) -> None:
    """The same request id sent through two masters splits the shard once, and both responses are equal."""
    first, second = shared_cluster.client(["m1"]), shared_cluster.client(["m2"])
    before, request_id = first.shards.list().shards, unique_name("split")
    response = first.shards.split(before[-1].id, request_id=request_id)
    assert second.shards.split(before[-1].id, request_id=request_id) == response
    assert first.status().shards == len(before) + 1


def test_keys_are_located_in_the_order_of_the_request(shared_cluster: LocalCluster) -> None:
    """Each key is in the range of its returned shard. Too many keys are refused with an error that names the limit."""
    client = shared_cluster.client()
    keys = [f"user-{number}" for number in range(1_000)]
    response = client.shards.locate(keys)
    ranges = {shard.id: (shard.lo, shard.hi or 1 << 64) for shard in client.shards.list().shards}
    assert [location.key for location in response.locations] == keys
    for location in response.locations:
        lo, hi = ranges[location.shard_id]
        assert lo <= location.key_hash < hi
    with pytest.raises(InvalidRequest, match="10000"):
        client.shards.locate(["x"] * 10_001)
    with pytest.raises(InvalidRequest, match="1 to 512 bytes"):
        client.shards.locate([""])


@pytest.mark.full
def test_the_event_log_is_followed_over_a_change_of_leader(cluster: LocalCluster) -> None:
    """A reader that follows the event log sees every event once, even if its master is killed."""
    client = cluster.client()
    stream = client.events(from_sequence=1, follow=True)
    seen = [next(stream).sequence]
    client.change_settings(rebalance_paused=True)
    seen.append(next(stream).sequence)
    cluster.kill(cluster.wait_leader())
    cluster.wait_leader()
    cluster.client().change_settings(rebalance_paused=False)
    wanted = [event.sequence for event in cluster.client().events(from_sequence=1)]
    while len(seen) < len(wanted):
        seen.append(next(stream).sequence)
    stream.close()
    assert seen == wanted == list(range(1, len(wanted) + 1))


def test_health_is_served_over_http_and_grpc(cluster: LocalCluster) -> None:
    """/health and grpc.health.v1 report healthy only while there is a leader. /metrics exports the cluster's stats."""
    alive = cluster.config.masters[2]
    status, document = get_json(alive.http_address)
    assert (status, document["status"], document["instance_id"]) == (200, "healthy", "m3")
    assert document["leader"] == cluster.wait_leader()
    # Masters and workers share this health format.
    assert set(document["metrics"]) == {
        "cpu_percent", "memory_percent", "disk_percent", "active_connections", "queue_depth"
    }  # fmt: skip
    assert set(document["loops"]) == {"running", "healthy"}
    assert document["services"]["leader"] == "connected"

    credentials = cluster.credentials()
    assert credentials is not None
    shown = credentials.for_channel()

    def grpc_health() -> object:
        options = tls.channel_options(cluster.config.name, Role.MASTER)
        with grpc.secure_channel(alive.grpc_address, shown, options=options) as channel:
            request = health_pb2.HealthCheckRequest(service="coordinator.v1.ClusterService")
            stub: Any = health_pb2_grpc.HealthStub(channel)
            return stub.Check(request, timeout=WAIT_S).status

    serving, not_serving = health_pb2.HealthCheckResponse.SERVING, health_pb2.HealthCheckResponse.NOT_SERVING
    wait_until(lambda: grpc_health() == serving, "m3 is serving")

    def stats_of(master: MasterSettings) -> str:
        with urllib.request.urlopen(f"http://{master.http_address}/metrics", timeout=WAIT_S) as response:
            text: str = response.read().decode()
        return text

    stats = stats_of(alive)
    shards = f"coordinator_shards {SHARDS}.0"
    for line in (shards, "coordinator_has_leader 1.0", 'coordinator_nodes{state="active"} 0.0'):
        assert line in stats
    # Only the leader exports launch counts, so that sums over all masters are correct.
    wait_until(
        lambda: sum("\ncoordinator_cron_running 0.0" in stats_of(one) for one in cluster.config.masters) == 1,
        "one master counts launches",
    )
    for master_id in ("m1", "m2"):
        cluster.kill(master_id)
    wait_until(lambda: get_json(alive.http_address)[0] == 503, "/health of m3 answers 503")
    wait_until(lambda: grpc_health() == not_serving, "m3 is not serving")


@pytest.mark.full
def test_port_in_use_gives_a_one_line_error(tmp_path: Path) -> None:
    """If any of the three ports is in use, the daemon exits with status 1 and one line that names the address."""
    cluster = Cluster(tmp_path, masters=3, workers=0)
    master = cluster.config.masters[0]
    for address in (master.grpc_address, master.peer_address, master.http_address):
        host, _, port = address.rpartition(":")
        with socket.create_server((host, int(port))):
            status, output = run_master(cluster, "m1", tmp_path / "log")
        said = [line for line in output.splitlines() if line.startswith("coordinator: ")]
        assert status == 1
        assert len(said) == 1
        assert address in said[0]
        assert "Traceback" not in output


@pytest.mark.full
def test_unknown_id_error_lists_the_configured_ids(tmp_path: Path) -> None:
    """An unknown --id exits with status 1 and one line that lists the configured ids. Omitting it is a usage error."""
    cluster = Cluster(tmp_path, masters=3, workers=0)
    status, output = run_master(cluster, "m9", tmp_path / "log")
    assert status == 1
    assert len(output.splitlines()) == 1
    assert "m9" in output
    assert "m1, m2, m3" in output
    command = [sys.executable, "-m", "coordinator.server.main"]
    assert subprocess.call([*command, "--config", cluster.config_path], timeout=WAIT_S) == 2
    assert subprocess.check_output([*command, "--version"], timeout=WAIT_S).startswith(b"coordinator, version")


def test_a_second_daemon_on_the_same_directory_is_refused(shared_cluster: LocalCluster, tmp_path: Path) -> None:
    """The directory lock is reported before the port conflict, and the error names the process that holds it."""
    status, output = run_master(shared_cluster, "m1", tmp_path / "log")
    assert status == 1
    assert f"in use by another daemon (process {shared_cluster.process('m1').process_id})" in output


@pytest.mark.full
def test_sessions_of_real_workers(tmp_path: Path) -> None:
    """Two workers become active and send heartbeats. When the leader dies, their sessions move to its successor."""
    with Cluster(tmp_path, masters=3, workers=2) as cluster:
        cluster.start()
        status = cluster.wait_ready()
        assert dict(status.nodes_by_state) == {"active": 2}
        followers = [master_id for master_id in cluster.master_ids if master_id != status.leader_id]

        def connected(client: ClusterClient) -> list[records.NodeView]:
            views = client.nodes.list().nodes
            return [view for view in views if view.connected and 0 <= view.heartbeat_age_ms < 5_000]

        through_follower = cluster.client([followers[0]])
        wait_until(lambda: len(connected(through_follower)) == 2, "both workers are seen through a follower")
        plan = through_follower.shards.plan_rebalance()
        assert sum(load.replicas_before for load in plan.loads) == 2 * status.shards
        assert not through_follower.nodes.drain("w1", dry_run=True).safe
        with pytest.raises(Refused, match="w1 cannot be drained safely"):
            through_follower.nodes.drain("w1")
        before = {shard.id: list(shard.in_sync) for shard in cluster.client().shards.list().shards}
        cluster.kill(status.leader_id)
        cluster.wait_leader(other_than=status.leader_id)
        wait_until(lambda: len(connected(cluster.client(followers))) == 2, "both workers have found the new leader")
        states = {view.node.id: view.node.state for view in cluster.client().nodes.list().nodes}
        assert states == {"w1": "active", "w2": "active"}
        assert {shard.id: list(shard.in_sync) for shard in cluster.client().shards.list().shards} == before


def test_each_master_reports_its_own_stats(shared_cluster: LocalCluster) -> None:
    """A follower does not forward the call to the leader."""
    client = shared_cluster.client()
    for master in shared_cluster.config.masters:
        assert client.masters.get(master.grpc_address).id == master.id
