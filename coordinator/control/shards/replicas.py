"""Replicas as their workers report them: forms shards that are new, takes out replicas that fail.

    a shard that is not formed, or has parents   every in-sync replica has made its store          InitializeShards
    any shard                                    its primary names an in-sync replica as lagging   DropReplica
    any shard                                    an in-sync replica says that it is lost           DropReplica
    any shard whose primary does not serve       another in-sync replica is heard and has it       DropReplica

Only words on the shard's present epoch count (reports.py), and the machine compares that epoch once more. What is ready
to be formed is gathered for a moment and goes into one command, so the shards of a new cluster need few. The last
replica that serves is never taken out: its shard waits, and can be recovered (copies.py).

A replica that was taken out keeps its place (`absent`); when its worker lives the planner's repair brings it back at
once, and it catches up from where its log ends.

When the in-sync replicas of a shard stopped at once, the first one back is *unconfirmed*: its machine may have been
restored from an image, and only a second log can show that. The others are not taken out for it until one of them is
back, or this leader has kept their places for `replica_wait_s`, which may be infinite.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Iterator

from coordinator.api.v1 import command_pb2
from coordinator.control.interface import Action, Applied, Event, ProposalEnded, ReplicasReported, Step, Tokens
from coordinator.control.proposals import Proposals
from coordinator.control.shards.reports import LOST, Reports
from coordinator.control.timers import earliest
from coordinator.machine.state import NodeChanged, ShardChanged, State
from coordinator.model import Monotonic, Shard, WallMs

GATHER_S = 0.02
"""Reports that come together are formed together."""
FORM_PAUSE_S = 0.2
"""Least time between two InitializeShards: making 256 stores takes a worker seconds; a command for each would be
waste."""
INITIALIZED_PER_COMMAND = 5_000
"""At 15 bytes each 75 kB, far below the limit of a command."""
HEARD_PAUSE_S = 0.2
"""Until it is looked again whether somebody is heard who could take over."""
FORM = "form"
"""Subject of the InitializeShards on its way; drops have the shard's id."""


class ReplicaControl:
    """The replicas controller of one leader."""

    def __init__(
        self,
        state: State,
        reports: Reports,
        tokens: Tokens,
        now: Monotonic,
        command_bytes_max: int,
        heard: Callable[[Monotonic], frozenset[str]],
        replica_wait_s: float,
    ) -> None:
        self._state = state
        self._reports = reports
        self._heard = heard
        self._hold_s = replica_wait_s
        self._hold_ends: dict[tuple[str, str], Monotonic] = {}
        """By worker and incarnation, from when on its unconfirmed copies count."""
        self._held: dict[int, str] = {}
        """Shards that wait for a second replica, with the one that is there."""
        self._proposals = Proposals("replicas", tokens)
        self._forming = {shard.id for shard in state.shards.values() if _is_forming(shard)}
        self._formed_max = max(1, min(INITIALIZED_PER_COMMAND, command_bytes_max // 64))
        self._ready: dict[int, int] = {}
        """Epochs of the shards that may be formed, by id."""
        self._form_due: Monotonic | None = None
        self._formed_at = Monotonic(float("-inf"))
        self._failing = {shard.id for shard in state.shards.values() if self._is_orphan(shard)}
        """Shards of which a replica failed, at the present epoch when it was last looked at."""
        self._look_at: Monotonic | None = now
        """When to look again whether somebody is heard who could take over, or a hold is over."""

    def problems(self) -> tuple[str, ...]:
        """A sentence for each worker whose copies wait for a second one."""
        limit = f"up to {self._hold_s:g} s" if self._hold_s < math.inf else "indefinitely"
        return tuple(
            f"{name} is the first one back for {count} of its shards, which wait {limit} for a second "
            f"replica; if {name} was restored from an image, stop it now, and start it after the others"
            for name, count in sorted(Counter(self._held.values()).items())
        )

    # Controller

    def on_event(self, now: Monotonic, wall: WallMs, event: Event) -> Step:
        """Takes an event in."""
        match event:
            case Applied():
                concerned = self._take_changes(now, event)
            case ReplicasReported():
                concerned = self._take_reports(now, event)
            case ProposalEnded():
                ended = self._proposals.end(now, event)
                concerned = {int(ended.subject)} if ended is not None and ended.subject != FORM else set()
            case _:
                concerned = set()
        return self._step(now, concerned)

    def on_advance(self, now: Monotonic, wall: WallMs) -> Step:
        """Takes the passing of time in."""
        if self._look_at is not None and self._look_at <= now:
            self._look_at = None
        return self._step(now, set(self._failing))

    def _take_changes(self, now: Monotonic, event: Applied) -> set[int]:
        """Shards with a failing replica of which something else may follow now."""
        self._state = event.state
        concerned: set[int] = set()
        for change in event.changes:
            if isinstance(change, ShardChanged):
                self._take_shard(now, change)
                shard = event.state.shards.get(change.after.id) if change.after is not None else None
                if shard is not None and self._first_failing(shard) is not None:
                    # Said before its epoch was on record: a primary's heir begins with it
                    # (worker_agent/replication/handoff.py).
                    self._failing.add(shard.id)
                concerned |= {change.after.id} & self._failing if change.after is not None else set()
            elif isinstance(change, NodeChanged):
                if (gone := change.before) and (change.after is None or change.after.incarnation != gone.incarnation):
                    self._hold_ends.pop((gone.id, gone.incarnation), None)
                if change.after is not None and not change.after.is_serving:
                    self._failing |= {shard.id for shard in event.state.shards.values() if self._is_orphan(shard)}
                concerned |= self._failing
        return concerned

    def _take_shard(self, now: Monotonic, change: ShardChanged) -> None:
        shard = change.after or change.before
        if shard is None:
            return
        if change.after is not None and _is_forming(change.after):
            self._forming.add(shard.id)
            self._note_ready(now, change.after)
        else:
            self._forming.discard(shard.id)
            self._ready.pop(shard.id, None)
        if change.after is None:
            self._failing.discard(shard.id)
            self._held.pop(shard.id, None)
            self._proposals.forget(str(shard.id))

    def _take_reports(self, now: Monotonic, event: ReplicasReported) -> set[int]:
        """Shards of which a replica fails by these reports."""
        concerned: set[int] = set()
        for report in event.reports:
            shard = self._state.shards.get(report.shard_id)
            if shard is None:
                continue
            if shard.id in self._forming:
                self._note_ready(now, shard)
            if report.lagging or report.progress == LOST:
                self._failing.add(shard.id)
            if shard.id in self._failing:
                concerned.add(shard.id)
        return concerned

    def _note_ready(self, now: Monotonic, shard: Shard) -> None:
        said = [self._reports.of(name, shard) for name in shard.in_sync]
        if not all(word is not None and word.has_store for word in said):
            self._ready.pop(shard.id, None)
            return
        self._ready[shard.id] = shard.epoch
        if self._form_due is None:
            self._form_due = Monotonic(max(now + GATHER_S, self._formed_at + FORM_PAUSE_S))

    # Decisions

    def _step(self, now: Monotonic, concerned: set[int]) -> Step:
        actions: list[Action] = list(self._form(now))
        heard = self._heard(now) if concerned else frozenset()
        for shard_id in sorted(concerned):
            actions += self._look(now, shard_id, heard)
        wakes = [self._form_due if self._form_due is not None and self._form_due > now else None, self._look_at]
        if self._failing or self._ready:
            wakes.append(self._proposals.next_free(now))
        return Step(tuple(actions), earliest(*wakes))

    def _form(self, now: Monotonic) -> Iterator[Action]:
        """Forms what is ready, when it is time."""
        if not self._ready:
            self._form_due = None
            return
        if self._form_due is None:
            self._form_due = now
        if now < self._form_due or not self._proposals.is_free(now, self._state.index, FORM):
            return
        self._formed_at = now
        self._form_due = Monotonic(now + FORM_PAUSE_S)
        first = sorted(self._ready.items())[: self._formed_max]
        initialized = [
            command_pb2.InitializeShards.Initialized(shard_id=shard_id, epoch=epoch) for shard_id, epoch in first
        ]
        command = command_pb2.Command(initialize_shards=command_pb2.InitializeShards(shards=initialized))
        yield from self._proposals.propose(now, self._state.index, FORM, command)

    def _look(self, now: Monotonic, shard_id: int, heard: frozenset[str]) -> Iterator[Action]:
        """Takes a replica out that fails. Harmless at any time."""
        self._held.pop(shard_id, None)
        shard = self._state.shards.get(shard_id)
        failing = self._first_failing(shard) if shard is not None else None
        if shard is None or failing is None:
            self._failing.discard(shard_id)
            return
        node_id, reason = failing
        others = {name for name in shard.in_sync if name != node_id and self._state.nodes[name].is_serving}
        able = {name for name in others & heard if self._has_store(name, shard)}
        if node_id == shard.primary and self._is_orphan(shard):
            # What it holds may be all that is left, so it stays until another one has shown its copy.
            if others - heard:
                self._look_at = earliest(self._look_at, Monotonic(now + HEARD_PAUSE_S))
            others = able
        is_sure = len(able) > 1 or any(not self._reports.is_unconfirmed(name, shard.id) for name in able)
        if not is_sure and not self._reports.has_reported(node_id, shard, LOST):
            if self._hold(now, shard, others):
                return
            if node_id in heard and self._surpasses_primary(node_id, shard):
                node_id, reason, able = shard.primary, f"the log of {node_id} reaches further", {node_id}
        if not others or (shard.quarantine and node_id == shard.primary):
            return
        drop = command_pb2.DropReplica(
            shard_id=shard.id,
            expected_epoch=shard.epoch,
            node_id=node_id,
            reason=reason,
            is_lost=self._reports.has_reported(node_id, shard, LOST),
            successor=self._reports.best_successor(self._state, shard, node_id, able),
        )
        command = command_pb2.Command(drop_replica=drop)
        yield from self._proposals.propose(now, self._state.index, str(shard.id), command)

    def _hold(self, now: Monotonic, shard: Shard, staying: set[str]) -> bool:
        """Lets the shard wait, and is True, while the copy that would be left may be an old one."""
        for name in sorted(staying):
            if self._reports.is_unconfirmed(name, shard.id):
                process = (name, self._state.nodes[name].incarnation)
                end = self._hold_ends.setdefault(process, Monotonic(now + self._hold_s))
                if now < end:
                    self._held[shard.id] = name
                    self._look_at = earliest(self._look_at, end if end < math.inf else None)
                    return True
        return False

    def _surpasses_primary(self, node_id: str, shard: Shard) -> bool:
        """True when it has more than a primary that is unconfirmed: the two may not reach each other to find out."""
        own, primary = self._reports.of(node_id, shard), self._reports.of(shard.primary, shard)
        if own is None or primary is None or not self._state.nodes[node_id].is_serving:
            return False
        return primary.is_unconfirmed and own.last_sequence > primary.last_sequence

    def _first_failing(self, shard: Shard) -> tuple[str, str] | None:
        """A replica to be taken out, and why: lost ones before a primary that does not serve, then those that lag."""
        for node_id in shard.in_sync:
            said = self._reports.of(node_id, shard)
            if said is not None and said.progress == LOST:
                return node_id, f"its copy is lost: {said.reason}" if said.reason else "its copy is lost"
        if self._is_orphan(shard):
            return shard.primary, "it does not serve"
        said = self._reports.of(shard.primary, shard)
        if said is not None:
            for node_id in said.lagging:
                if node_id in shard.in_sync and node_id != shard.primary:
                    return node_id, said.reason or f"it does not follow {shard.primary}"
        return None

    def _has_store(self, node_id: str, shard: Shard) -> bool:
        said = self._reports.of(node_id, shard)
        return said is not None and said.has_store

    def _is_orphan(self, shard: Shard) -> bool:
        """True while its primary does not serve, though there are others in sync."""
        return len(shard.in_sync) > 1 and not self._state.nodes[shard.primary].is_serving


def _is_forming(shard: Shard) -> bool:
    """True while the shard's replicas still have to say that they made their stores."""
    return bool(shard.in_sync) and (not shard.is_initialized or bool(shard.parents) or shard.recovery is not None)
