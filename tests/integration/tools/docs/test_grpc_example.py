"""The gRPC guide's Node.js client, on a cluster whose daemons fail."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

import pytest

from coordinator.cli.main import run
from coordinator.common.config.settings import ClusterConfig
from tests.support.app_cluster import start_all
from tests.support.cluster import Cluster
from tests.support.faults.freezing import frozen
from tests.support.samples import block
from tests.support.servers.programs import require_program
from tests.support.waiting import WAIT_S
from tools.dev.environment import ROOT
from tools.dev.openclaw import NODE

pytestmark = pytest.mark.full

MESSAGES = [f"message {number}" for number in range(60)]
# Loses the first response to each change, which a kill does only by chance.
LOSE_RESPONSES = """
import grpc from "@grpc/grpc-js";

const send = grpc.Client.prototype.makeUnaryRequest;
let changes = 0;
grpc.Client.prototype.makeUnaryRequest = function (path, ...rest) {
  const done = rest.pop();
  const isLost = !path.endsWith("LocateKeys") && changes++ % 2 === 0;
  const lose = () => done({ code: grpc.status.UNAVAILABLE, message: "lost" });
  return send.call(this, path, ...rest, isLost ? lose : done);
};
"""


def with_agent(config: ClusterConfig) -> ClusterConfig:
    workers = tuple(replace(worker, app="worker_agent.examples.agent:app") for worker in config.workers)
    return replace(config, workers=workers, placement=replace(config.placement, shards=3, replicas=3))


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """A cluster on which the guide's commands have run, in the current directory."""
    programs = [str(require_program(NODE).parent), str(Path(sys.executable).parent)]
    with pytest.MonkeyPatch.context() as patch, Cluster(tmp_path_factory.mktemp("grpc"), change=with_agent) as cluster:
        start_all(cluster)
        patch.chdir(tmp_path_factory.mktemp("node"))
        patch.setenv("PATH", os.pathsep.join(programs), prepend=os.pathsep)
        patch.setenv("CLUSTER_CONFIG", str(cluster.config_path))
        variables = {"CHECKOUT": str(ROOT), "CLUSTER": cluster.config.name, "MASTERS": master_addresses(cluster)}
        script = block("calling/grpc.md", "Run the example")
        for number in (1, 2):
            output = subprocess.check_output(["bash", "-ec", script], env=os.environ | variables, text=True)
            assert f"Message {number}: you said 'hello'." in output
        yield cluster


def master_addresses(cluster: Cluster) -> str:
    """Put the leader first, so that the example calls the master that fails."""
    leader = cluster.wait_leader()
    masters = sorted(cluster.config.masters, key=lambda master: master.id != leader)
    return ",".join(master.grpc_address for master in masters)


def example(cluster: Cluster, user: str) -> list[str]:
    return [
        "chat.mjs",
        f"--user={user}",
        f"--proto={ROOT / 'proto'}",
        f"--cluster={cluster.config.name}",
        f"--masters={master_addresses(cluster)}",
        "--certificates=shop",
        "--identity=service-shop",
    ]


def assert_applied_once(cluster: Cluster, user: str, messages: list[str], output: str) -> None:
    def read_log(key: str) -> list[str]:
        return [json.loads(value) for page in cluster.client().state.pages(user, key) for value in page.values]

    history = read_log("history")
    assert read_log("sent") == messages
    assert history[::2] == messages
    assert history[1::2] == output.splitlines()


@contextmanager
def failed(cluster: Cluster, daemon_id: str, fault: str) -> Iterator[None]:
    if fault == "kill":
        cluster.kill(daemon_id)
        yield
        cluster.start([daemon_id])
    else:
        process_id = cluster.process(daemon_id).process_id
        assert process_id
        with frozen(process_id):
            yield


def test_a_lost_response_doubles_nothing(cluster: Cluster) -> None:
    Path("lose.mjs").write_text(LOSE_RESPONSES)
    command = ["node", "--import=./lose.mjs", *example(cluster, "bob")]
    done = subprocess.run(command, input="a\nb\n", capture_output=True, text=True, timeout=WAIT_S, check=True)
    assert "retrying after: lost" in done.stderr
    assert_applied_once(cluster, "bob", ["a", "b"], done.stdout)


def test_an_invalid_request_is_not_retried(cluster: Cluster) -> None:
    command = ["node", *example(cluster, "x" * 600)]
    done = subprocess.run(command, input="a\n", capture_output=True, text=True, timeout=WAIT_S, check=False)
    assert done.returncode == 1
    assert "Error: 3 INVALID_ARGUMENT" in done.stderr


def test_the_watch_gets_the_next_map_when_its_master_is_frozen(cluster: Cluster) -> None:
    """The guide's watcher leaves a silent master, and hears of a split from another."""
    variables = {"CHECKOUT": str(ROOT), "CLUSTER": cluster.config.name, "MASTERS": master_addresses(cluster)}
    command = ["bash", "-ec", "exec " + block("calling/grpc.md", "Follow the shard map")]
    leader = cluster.wait_leader()
    others = cluster.client([each for each in cluster.master_ids if each != leader], timeout_s=WAIT_S)
    with subprocess.Popen(command, env=os.environ | variables, stdout=subprocess.PIPE, text=True) as node:
        try:
            maps = map(json.loads, node.stdout)
            first = next(maps)
            with failed(cluster, leader, "freeze"):
                cluster.wait_leader(other_than=leader)
                halves = others.shards.split(int(min(first["primaries"])))
                later = next(each for each in maps if str(halves.lower_shard_id) in each["primaries"])
        finally:
            node.kill()
    assert int(later["generation"]) > int(first["generation"])
    assert set(first["primaries"].values()) <= {view.node.grpc_address for view in others.nodes.list().nodes}


@pytest.mark.parametrize("fault", ["kill", "freeze"])
def test_it_survives_the_loss_of_the_leader_and_the_primary(cluster: Cluster, fault: str) -> None:
    assert run(["wait", "--wait-timeout", "60"]) == 0
    user = f"user-{fault}"
    leader = cluster.wait_leader()
    primary = cluster.client().shards.locate([user]).locations[0].primary
    command = ["node", *example(cluster, user)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as node:
        assert node.stdin
        assert node.stdout
        # The fault interrupts these messages. The last one follows it, however fast they are.
        print(*MESSAGES[:-1], sep="\n", file=node.stdin, flush=True)
        output = node.stdout.readline()
        with failed(cluster, leader, fault), failed(cluster, primary, fault):
            print(MESSAGES[-1], file=node.stdin)
            node.stdin.close()
            output += node.stdout.read()
    assert node.returncode == 0
    assert_applied_once(cluster, user, MESSAGES, output)
