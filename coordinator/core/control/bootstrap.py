"""Bootstrap a new cluster: give it an id, its shards and its initial settings."""

from __future__ import annotations

import random

from coordinator.api.v1 import command_pb2
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model import ClusterSettings, Monotonic, WallMs
from coordinator.common.model.codec import settings_to_proto
from coordinator.core.control.interface import Applied, Event, ProposalEnded, Reaction, Tokens
from coordinator.core.control.proposals import Proposals
from coordinator.core.machine.state import State


class BootstrapControl:
    """Proposes `BootstrapCluster` until the cluster exists, then stays idle."""

    def __init__(self, state: State, config: ClusterConfig, tokens: Tokens, rng: random.Random) -> None:
        self._state = state
        self._config = config
        self._proposals = Proposals("bootstrap", tokens)
        self._cluster_id = f"{rng.getrandbits(128):032x}"

    def on_event(self, now: Monotonic, wall: WallMs, event: Event) -> Reaction:
        """Track the state and the outcome of proposals."""
        if isinstance(event, Applied):
            self._state = event.state
        elif isinstance(event, ProposalEnded):
            self._proposals.end(now, event)
        return self.on_advance(now, wall)

    def on_advance(self, now: Monotonic, wall: WallMs) -> Reaction:
        """Propose the bootstrap if it is still needed. Retries use the same cluster id."""
        if self._state.cluster_id:
            return Reaction()
        replicas, follows = self._config.placement.replicas_max, self._config.placement.follows_workers
        settings = ClusterSettings(replicas=replicas, replicas_max=replicas if follows else 0)
        bootstrap = command_pb2.BootstrapCluster(
            cluster_id=self._cluster_id, shards=self._config.placement.shards, settings=settings_to_proto(settings)
        )
        command = command_pb2.Command(bootstrap_cluster=bootstrap)
        return Reaction(
            self._proposals.propose(now, self._state.index, "cluster", command), self._proposals.next_free(now)
        )
