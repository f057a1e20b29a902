"""A simulated master (see raft/master.py) that also runs the controllers while it leads."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, cast

from coordinator.core.machine.state import Transition
from coordinator.core.raft import RaftNode
from coordinator.core.raft.protocol.consensus import Consensus
from tests.sim.cluster.leader import Leader
from tests.sim.raft import master

if TYPE_CHECKING:
    from tests.sim.cluster.world import World


class Master(master.Master):
    """Invariant: `leader` belongs to the current process."""

    leader: Leader

    @property
    def cluster(self) -> World:
        """The world, typed as a cluster world."""
        return cast("World", self.world)

    @property
    def consensus_now(self) -> Consensus:
        """The consensus module. The master must be running."""
        assert self.consensus is not None
        return self.consensus

    def _make_node(self) -> RaftNode:
        node = super()._make_node()
        self.leader = Leader(self)
        node.on_leadership(self._heard(self.leader.lead))
        node.on_transition(self._heard(self._applied))
        return node

    def _heard(self, listener: Callable[..., None]) -> Callable[..., None]:
        """Wrap a listener to record its exceptions. The node would swallow them and hide violations."""

        def call(*arguments: Any) -> None:
            try:
                listener(*arguments)
            except Exception as error:
                self.world.failures.append(error)

        return call

    def _applied(self, transition: Transition) -> None:
        self.cluster.machine_moved(transition.state)
        self.leader.on_transition(transition)

    def end(self, *, is_power_cut: bool, why: str) -> None:
        super().end(is_power_cut=is_power_cut, why=why)
        self.cluster.net.end_sessions_of(self.id, is_silent=is_power_cut)
