"""Initialize new shards and drop failed replicas, based on worker reports.

    shard                           condition                                               command
    uninitialized, or has parents   every in-sync replica has created its store             InitializeShards
    any                             the primary reports an in-sync replica as lagging       DropReplica
    any                             the same, but the primary is the one that is cut off    DropReplica of the primary
    any                             an in-sync replica reports LOST                         DropReplica
    primary is not serving          another in-sync replica is responsive and has a store   DropReplica

Only reports for the shard's current epoch count (reports.py), and the state machine checks the epoch again.
Initializations are batched, so a new cluster needs few commands. The last serving replica is never dropped: its shard
waits and can be recovered (copies.py).

If the primary or the replica is known to be slow (membership.py), a report of lag must stand for a while. The primary
withdraws it when the replica catches up.

A dropped replica moves to `absent`. If its worker is alive, the planner immediately adds it back, and it catches up
from the end of its log.

After all in-sync replicas stop at once, the first to return is *unconfirmed*. Its host may have been restored from an
image, which only a second log can reveal. The others are not dropped until one of them returns, or this leader has
waited `replica_wait_s`, which may be infinite.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Collection, Iterator

from coordinator.api.v1 import command_pb2
from coordinator.common.model import Monotonic, Shard, WallMs
from coordinator.common.model.problem import WorkerProblem
from coordinator.core.control.connectivity import Cut, best_group
from coordinator.core.control.interface import Action, Applied, Event, ProposalEnded, Reaction, ReplicasReported, Tokens
from coordinator.core.control.proposals import Proposals
from coordinator.core.control.shards.reports import LOST, Reports
from coordinator.core.control.timers import earliest
from coordinator.core.machine.shard_index import shards_naming
from coordinator.core.machine.state import NodeChanged, ShardChanged, State

BATCH_DELAY_S = 0.02
"""Delay that coalesces a burst of reports into one command."""
BATCH_INTERVAL_S = 0.2
"""Minimum interval between InitializeShards commands. Reports for 256 new stores arrive over several seconds."""
INITIALIZED_PER_COMMAND = 500
"""The maximum number of shards in one InitializeShards command. Each blocks the event loop for about 50 us."""
SUCCESSOR_POLL_S = 0.2
"""Polling interval while waiting for a responsive replica to take over."""
INITIALIZE = "initialize"
"""The key under which `Proposals` tracks a pending InitializeShards command. DropReplica's key is the shard id."""


class ReplicaControl:
    """Marks shards as initialized once their replicas have created stores, and drops failed replicas."""

    def __init__(
        self,
        state: State,
        reports: Reports,
        tokens: Tokens,
        now: Monotonic,
        responsive: Callable[[Monotonic], frozenset[str]],
        replica_wait_s: float,
        cuts: Callable[[Monotonic], Collection[Cut]] = lambda _: (),
        extra_lag_s: Callable[[Monotonic, str], float] = lambda *_: 0,
    ) -> None:
        self._extra_lag_s = extra_lag_s
        self._lagging_since: dict[int, Monotonic] = {}
        """By shard id, since when its primary has reported lag without a break."""
        self._cuts = cuts
        self._state = state
        self._reports = reports
        self._responsive = responsive
        self._hold_s = replica_wait_s
        self._hold_ends: dict[tuple[str, str], Monotonic] = {}
        """By (worker, incarnation): when to stop waiting for a second replica to confirm that its data is current."""
        self._held: dict[int, str] = {}
        """By id of a shard that waits for a second replica: the worker that has returned."""
        self._proposals = Proposals("replicas", tokens)
        self._initializing = {shard.id for shard in state.shards.values() if _is_initializing(shard)}
        self._ready: dict[int, int] = {}
        """Epochs of the shards that are ready to initialize, by id."""
        self._batch_due: Monotonic | None = None
        self._last_batch_at = Monotonic(float("-inf"))
        failed = (node.id for node in state.nodes.values() if not node.is_serving)
        self._failing = {
            shard.id for name in failed for shard in shards_naming(state, name) if self._needs_failover(shard)
        }
        """Shards that had a failed replica in their current epoch at the last check."""
        self._recheck_at: Monotonic | None = now
        """When to check again for a responsive successor or an expired wait."""

    def problems(self) -> tuple[WorkerProblem, ...]:
        """Return a warning for each worker whose shards are waiting for a second replica."""
        limit = f"up to {self._hold_s:g} s" if self._hold_s < math.inf else "indefinitely"
        return tuple(
            WorkerProblem(
                code="first_back",
                worker_ids=(name,),
                text=f"{name} is the first one back for {count} of its shards, which wait {limit} for a second replica",
                advice=f"if {name} was restored from an image, stop it now, and start it after the others",
            )
            for name, count in sorted(Counter(self._held.values()).items())
        )

    # Controller

    def on_event(self, now: Monotonic, wall: WallMs, event: Event) -> Reaction:
        """Handle an event."""
        match event:
            case Applied():
                affected = self._on_applied(now, event)
            case ReplicasReported():
                affected = self._on_reports(now, event)
            case ProposalEnded():
                ended = self._proposals.end(now, event)
                affected = {int(ended.subject)} if ended is not None and ended.subject != INITIALIZE else set()
            case _:
                affected = set()
        return self._step(now, affected)

    def on_advance(self, now: Monotonic, wall: WallMs) -> Reaction:
        """Handle expired timers."""
        if self._recheck_at is not None and self._recheck_at <= now:
            self._recheck_at = None
        return self._step(now, set(self._failing))

    def _on_applied(self, now: Monotonic, event: Applied) -> set[int]:
        """Update the state and return the affected shards that have a failed replica."""
        self._state = event.state
        affected: set[int] = set()
        for change in event.changes:
            if isinstance(change, ShardChanged):
                self._on_shard_changed(now, change)
                shard = event.state.shards.get(change.after.id) if change.after is not None else None
                if shard is not None and self._first_failing(shard) is not None:
                    # A successor can report in its reserved epoch before that epoch is committed
                    # (worker_agent/cluster/replication/handoff.py).
                    self._failing.add(shard.id)
                affected |= {change.after.id} & self._failing if change.after is not None else set()
            elif isinstance(change, NodeChanged):
                if (gone := change.before) and (change.after is None or change.after.incarnation != gone.incarnation):
                    self._hold_ends.pop((gone.id, gone.incarnation), None)
                if change.after is not None and not change.after.is_serving:
                    held = shards_naming(event.state, change.after.id)
                    self._failing |= {shard.id for shard in held if self._needs_failover(shard)}
                if change.after is not None:
                    affected |= self._failing.intersection(event.state.shard_index.get(change.after.id, ()))
        return affected

    def _on_shard_changed(self, now: Monotonic, change: ShardChanged) -> None:
        shard = change.after or change.before
        if shard is None:
            return
        if change.after is not None and _is_initializing(change.after):
            self._initializing.add(shard.id)
            self._note_ready(now, change.after)
        else:
            self._initializing.discard(shard.id)
            self._ready.pop(shard.id, None)
        if change.after is None:
            self._failing.discard(shard.id)
            self._held.pop(shard.id, None)
            self._lagging_since.pop(shard.id, None)
            self._proposals.forget(str(shard.id))

    def _on_reports(self, now: Monotonic, event: ReplicasReported) -> set[int]:
        """Process reports and return the reported shards that have a failed replica."""
        affected: set[int] = set()
        for report in event.reports:
            shard = self._state.shards.get(report.shard_id)
            if shard is None:
                continue
            if shard.id in self._initializing:
                self._note_ready(now, shard)
            if report.lagging or report.progress == LOST:
                self._failing.add(shard.id)
            if shard.id in self._failing:
                affected.add(shard.id)
        return affected

    def _note_ready(self, now: Monotonic, shard: Shard) -> None:
        statuses = [self._reports.of(name, shard) for name in shard.in_sync]
        if not all(status is not None and status.has_store for status in statuses):
            self._ready.pop(shard.id, None)
            return
        self._ready[shard.id] = shard.epoch
        if self._batch_due is None:
            self._batch_due = Monotonic(max(now + BATCH_DELAY_S, self._last_batch_at + BATCH_INTERVAL_S))

    # Decisions

    def _step(self, now: Monotonic, affected: set[int]) -> Reaction:
        actions: list[Action] = list(self._initialize(now))
        responsive = self._responsive(now) if affected else frozenset()
        for shard_id in sorted(affected):
            actions += self._reconcile(now, shard_id, responsive)
        wakes = [self._batch_due if self._batch_due is not None and self._batch_due > now else None, self._recheck_at]
        if self._failing or self._ready:
            wakes.append(self._proposals.next_free(now))
        return Reaction(tuple(actions), earliest(*wakes))

    def _initialize(self, now: Monotonic) -> Iterator[Action]:
        """Propose InitializeShards for the ready shards once the batch is due."""
        if not self._ready:
            self._batch_due = None
            return
        if self._batch_due is None:
            self._batch_due = now
        if now < self._batch_due or not self._proposals.is_free(now, self._state.index, INITIALIZE):
            return
        self._last_batch_at = now
        self._batch_due = Monotonic(now + BATCH_INTERVAL_S)
        first = sorted(self._ready.items())[:INITIALIZED_PER_COMMAND]
        initialized = [
            command_pb2.InitializeShards.Initialized(shard_id=shard_id, epoch=epoch) for shard_id, epoch in first
        ]
        command = command_pb2.Command(initialize_shards=command_pb2.InitializeShards(shards=initialized))
        yield from self._proposals.propose(now, self._state.index, INITIALIZE, command)

    def _reconcile(self, now: Monotonic, shard_id: int, responsive: frozenset[str]) -> Iterator[Action]:
        """Drop a failed replica if that is safe. May be called at any time."""
        self._held.pop(shard_id, None)
        shard = self._state.shards.get(shard_id)
        failing = self._first_failing(shard) if shard is not None else None
        if shard is None or failing is None:
            self._failing.discard(shard_id)
            self._lagging_since.pop(shard_id, None)
            return
        node_id, reason = failing
        if node_id != shard.primary and not self._reports.has_reported(node_id, shard, LOST):
            extra_s = max(self._extra_lag_s(now, node_id), self._extra_lag_s(now, shard.primary))
            if now < (due := Monotonic(self._lagging_since.setdefault(shard_id, now) + extra_s)):
                self._recheck_at = earliest(self._recheck_at, due)
                return
        if group := self._better_group(now, shard, node_id, responsive):
            node_id, reason, responsive = shard.primary, f"cut off from {', '.join(sorted(group))}", frozenset(group)
        others = {name for name in shard.in_sync if name != node_id and self._state.nodes[name].is_serving}
        candidates = {name for name in others & responsive if self._has_store(name, shard)}
        if node_id == shard.primary and self._needs_failover(shard):
            # The primary may have the only surviving data, so keep it until another replica reports a store.
            if others - responsive:
                self._recheck_at = earliest(self._recheck_at, Monotonic(now + SUCCESSOR_POLL_S))
            others = candidates
        is_confirmed = len(candidates) > 1 or any(
            not self._reports.is_unconfirmed(name, shard.id) for name in candidates
        )
        if not is_confirmed and not self._reports.has_reported(node_id, shard, LOST):
            if self._hold(now, shard, others):
                return
            if node_id in responsive and self._surpasses_primary(node_id, shard):
                node_id, reason, candidates = shard.primary, f"{node_id} has a longer log", {node_id}
        if not others or (shard.quarantine and node_id == shard.primary):
            return
        drop = command_pb2.DropReplica(
            shard_id=shard.id,
            expected_epoch=shard.epoch,
            node_id=node_id,
            reason=reason,
            is_lost=self._reports.has_reported(node_id, shard, LOST),
            successor=self._reports.best_successor(self._state, shard, node_id, candidates),
        )
        command = command_pb2.Command(drop_replica=drop)
        yield from self._proposals.propose(now, self._state.index, str(shard.id), command)

    def _better_group(self, now: Monotonic, shard: Shard, accused: str, responsive: frozenset[str]) -> set[str]:
        """Return the replicas that should continue without the primary, or an empty set if the primary should stay.

        A primary that is cut off from `accused` reports it as lagging, but may itself be the isolated one. It stays if
        it belongs to the best group of replicas that can reach one another (`best_group`).
        """
        cuts = self._cuts(now)
        if frozenset((shard.primary, accused)) not in cuts or shard.quarantine:
            return set()
        fit = [
            name
            for name in responsive.intersection(shard.in_sync)
            if self._state.nodes[name].is_serving and self._has_store(name, shard)
            if name == shard.primary or not self._reports.is_unconfirmed(name, shard.id)
        ]
        group = best_group(fit, shard.primary, cuts)
        return set() if shard.primary in group else group

    def _hold(self, now: Monotonic, shard: Shard, staying: set[str]) -> bool:
        """Return whether to delay a drop because a remaining replica is unconfirmed. If so, schedule a recheck."""
        for name in sorted(staying):
            if self._reports.is_unconfirmed(name, shard.id):
                process = (name, self._state.nodes[name].incarnation)
                end = self._hold_ends.setdefault(process, Monotonic(now + self._hold_s))
                if now < end:
                    self._held[shard.id] = name
                    self._recheck_at = earliest(self._recheck_at, end if end < math.inf else None)
                    return True
        return False

    def _surpasses_primary(self, node_id: str, shard: Shard) -> bool:
        """Return whether a replica reports a longer log than a restarted primary whose data is still unconfirmed.

        The leader compares the reports, because the two workers may be unable to compare their logs directly.
        """
        own, primary = self._reports.of(node_id, shard), self._reports.of(shard.primary, shard)
        if own is None or primary is None or not self._state.nodes[node_id].is_serving:
            return False
        return primary.is_unconfirmed and own.last_sequence > primary.last_sequence

    def _first_failing(self, shard: Shard) -> tuple[str, str] | None:
        """Return (worker, reason) to drop next: a lost replica, else a non-serving primary, else a lagging replica."""
        for node_id in shard.in_sync:
            status = self._reports.of(node_id, shard)
            if status is not None and status.progress == LOST:
                return node_id, f"its copy is lost: {status.reason}" if status.reason else "its copy is lost"
        if self._needs_failover(shard):
            return shard.primary, "not serving"
        status = self._reports.of(shard.primary, shard)
        if status is not None:
            for node_id in status.lagging:
                if node_id in shard.in_sync and node_id != shard.primary:
                    return node_id, status.reason or f"lagging behind {shard.primary}"
        return None

    def _has_store(self, node_id: str, shard: Shard) -> bool:
        status = self._reports.of(node_id, shard)
        return status is not None and status.has_store

    def _needs_failover(self, shard: Shard) -> bool:
        """Return whether the primary is not serving and other in-sync replicas exist."""
        return len(shard.in_sync) > 1 and not self._state.nodes[shard.primary].is_serving


def _is_initializing(shard: Shard) -> bool:
    """Return whether the shard is waiting for its replicas to create their stores."""
    return bool(shard.in_sync) and (not shard.is_initialized or bool(shard.parents) or shard.recovery is not None)
