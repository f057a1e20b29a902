"""Tell the operator of `clusterctl serve` what to do about a whole machine that is down. Pure."""

from __future__ import annotations

from collections.abc import Sequence

from coordinator.api.v1 import cluster_pb2
from coordinator.common.config.addresses import split_address
from coordinator.common.model import NodeState, WallMs
from coordinator.core.machine.restarts import is_restarting
from coordinator.core.machine.state import State


def machine_problems(state: State, masters: Sequence[cluster_pb2.Master], now_ms: WallMs) -> list[str]:
    """Return a message for each host whose master and worker are both gone."""
    if not state.settings.replicas_max:  # Other deployments have their own ways to replace a machine.
        return []
    down = [node for node in state.nodes.values() if node.state is NodeState.DOWN and node.grpc_address]
    hosts_down = {split_address(node.grpc_address)[0] for node in down}
    found = []
    for master in masters:
        if master.role != "unreachable" or is_restarting(master.stopped_unix_ms, now_ms):
            continue
        host = split_address(master.grpc_address)[0]
        if host in hosts_down:
            found.append(
                f"machine {host} is down; start it, or if it was reinstalled, run `clusterctl serve --join` on it "
                f"with a new token; if it is gone, run `clusterctl machines remove {host}`"
            )
    return found
