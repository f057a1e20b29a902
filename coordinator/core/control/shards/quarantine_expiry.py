"""Release a quarantined shard `QUARANTINE_WINDOW_MS` after the last worker crash that it was blamed for.

The blame is statistical (machine/quarantine.py), so a healthy shard must not wait for an operator. A harmful shard
crashes a few more workers, and is quarantined again.
"""

from __future__ import annotations

from coordinator.api.v1 import command_pb2
from coordinator.common.model import Monotonic, Shard, WallMs
from coordinator.core.control.interface import Action, Applied, Event, ProposalEnded, Reaction, Tokens
from coordinator.core.control.proposals import Proposals
from coordinator.core.control.shards.reports import QUARANTINE_WINDOW_MS
from coordinator.core.control.timers import earliest
from coordinator.core.machine.state import ShardChanged, State


class QuarantineExpiry:
    """Proposes a ReleaseShard command for each shard whose quarantine has expired."""

    def __init__(self, state: State, tokens: Tokens, now: Monotonic, wall: WallMs) -> None:
        self._state = state
        self._proposals = Proposals("quarantine", tokens)
        self._ends = {shard.id: _end_of(shard, now, wall) for shard in state.shards.values() if shard.quarantine}

    def on_event(self, now: Monotonic, wall: WallMs, event: Event) -> Reaction:
        """Handle an event."""
        if isinstance(event, ProposalEnded):
            self._proposals.end(now, event)
        elif isinstance(event, Applied):
            self._state = event.state
            for change in event.changes:
                if not isinstance(change, ShardChanged):
                    continue
                if change.after is not None and change.after.quarantine:
                    self._ends.setdefault(change.after.id, _end_of(change.after, now, wall))
                elif change.before is not None:
                    self._ends.pop(change.before.id, None)
        return self.on_advance(now, wall)

    def on_advance(self, now: Monotonic, wall: WallMs) -> Reaction:
        """Release the shards whose quarantine has ended."""
        if not self._ends:
            return Reaction()
        actions: list[Action] = []
        for shard_id, end in sorted(self._ends.items()):
            if now >= end:
                command = command_pb2.Command(release_shard=command_pb2.ReleaseShard(shard_id=shard_id))
                actions += self._proposals.propose(now, self._state.index, str(shard_id), command)
        pending = (end for end in self._ends.values() if end > now)
        return Reaction(tuple(actions), earliest(*pending, self._proposals.next_free(now)))


def _end_of(shard: Shard, now: Monotonic, wall: WallMs) -> Monotonic:
    """Return when a quarantine ends. A wall clock that was set back does not prolong it."""
    crashed_ms = max((lost.at_ms for lost in shard.lost_primaries), default=wall)
    elapsed_ms = max(0, wall - crashed_ms)
    return Monotonic(now + (QUARANTINE_WINDOW_MS - elapsed_ms) / 1_000)
