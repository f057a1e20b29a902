"""Tell the operator of `clusterctl serve` what to do about a whole machine that is down. Pure."""

from __future__ import annotations

from collections.abc import Sequence

from coordinator.api.v1 import cluster_pb2
from coordinator.common.config.addresses import split_address
from coordinator.common.model import NodeState, WallMs
from coordinator.common.model.problem import name_subjects
from coordinator.core.machine.restarts import is_restarting
from coordinator.core.machine.state import State
from coordinator.core.serving import Problem


def machine_problems(state: State, masters: Sequence[cluster_pb2.Master], now_ms: WallMs) -> list[Problem]:
    """Return a problem for each host whose master and worker are both gone."""
    if not state.settings.replicas_max:  # Other deployments have their own ways to replace a machine.
        return []
    down = [node for node in state.nodes.values() if node.state is NodeState.DOWN and node.grpc_address]
    found = []
    for master in masters:
        if master.role != "unreachable" or is_restarting(master.stopped_unix_ms, now_ms):
            continue
        host = split_address(master.grpc_address)[0]
        workers = sorted(node.id for node in down if split_address(node.grpc_address)[0] == host)
        if workers:
            text = (
                f"machine {host} is down; start it, or if it was reinstalled, run `clusterctl serve --join` on it "
                f"with a new token; if it is gone, run `clusterctl machines remove {host}`"
            )
            subjects = name_subjects("master", [master.id]) + name_subjects("worker", workers)
            found.append(Problem(text, subjects=subjects))
    return found
