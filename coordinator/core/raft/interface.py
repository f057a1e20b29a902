"""Types in RaftNode's interface: the replicated state machine, status reports and listeners."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from dataclasses import dataclass, field

from coordinator.core.machine.machine import apply_bytes
from coordinator.core.machine.snapshot import decode_snapshot, encode_snapshot
from coordinator.core.machine.state import State, Transition
from coordinator.core.raft.protocol.consensus import Apply

log = logging.getLogger(__name__)

ENCODE_PAUSE_S = 0.002


def encode_throttled(state: State) -> bytes:
    """Encode a state in a background thread, sleeping after each millisecond of work to release the GIL.

    uvloop reacquires the GIL for every callback, and a CPU-bound thread yields it only after 5 ms or more. Without the
    sleeps, an otherwise idle leader stalled for 0.2 to 0.5 s.
    """
    return encode_snapshot(state, pause=lambda: time.sleep(ENCODE_PAUSE_S))


def _cluster_id(state: State) -> str:
    return state.cluster_id


@dataclass(frozen=True, slots=True)
class Machine:
    """The replicated state machine. Tests supply their own; this package treats `State` as opaque, apart from its
    index, time and masters.
    """

    apply: Apply = apply_bytes
    encode: Callable[[State], bytes] = encode_throttled
    decode: Callable[[bytes], State] = decode_snapshot
    cluster_id: Callable[[State], str] = _cluster_id
    """Returns a state's cluster id, or "" before bootstrap."""


@dataclass(frozen=True, slots=True)
class RaftStatus:
    """One master's Raft role and log position."""

    role: str
    """One of "follower", "candidate", "leader", "learner" or "stopped"."""
    leader_id: str | None
    term: int
    commit_index: int
    applied_index: int
    log_entries: int
    log_bytes: int
    connected_peers: tuple[str, ...]
    """The ids of the other masters to which this one is connected, sorted."""


@dataclass(frozen=True, slots=True)
class PeerProgress:
    """The leader's view of a connected peer."""

    disk_id: str
    """Random id of the peer's data directory."""
    is_learner: bool
    """Whether the peer's data directory has no vote, because it was not promoted yet or has been replaced."""
    is_initial_member: bool
    """Whether the peer had this same data directory, still empty, when this process bootstrapped the cluster."""
    matched_index: int
    """Highest index at which the peer's log is known to match the leader's."""


@dataclass(slots=True)
class Listeners:
    """Callbacks for applied entries and leadership changes."""

    transition: list[Callable[[Transition], None]] = field(default_factory=list)
    leadership: list[Callable[[bool, int], None]] = field(default_factory=list)

    def applied(self, transition: Transition) -> None:
        """Notify listeners of an applied entry."""
        _call(self.transition, transition)

    def leadership_changed(self, is_leader: bool, term: int) -> None:
        """Notify listeners that this master gained or lost leadership."""
        _call(self.leadership, is_leader, term)


def _call(listeners: list[Callable[..., None]], *arguments: object) -> None:
    for listener in listeners:
        try:
            listener(*arguments)
        except Exception:
            log.exception("Raft listener failed")
