"""Run the controllers of coordinator/core/control/ while this master is the leader, and perform their I/O.

Ordering rules:
- Controllers exist only from a successful barrier in this term until leadership ends. They therefore start from every
  acknowledged write and never act for a past term.
- Events are processed one at a time: heartbeats first, the others in order (event_queue.py). Events caused by an action
  join the back of the queue. Controllers never run inside Raft callbacks, so a slow one does not delay a log entry.
- Proposals from one event loop iteration are batched, so a thousand launches at midnight need only a few log entries.
  Each proposal still gets its own result.
- Worker leases are granted only while this master holds the leader lease.
- An exception in a controller is fatal, because its soft state may be wrong. The master logs it and exits so that
  another can take over. Continuing could leave shards unmanaged.
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Callable, Sequence
from typing import assert_never

from coordinator.api.v1 import command_pb2, session_pb2
from coordinator.common.discovery.interface import Discovery
from coordinator.common.model import Monotonic
from coordinator.common.model.clock import CLOCK_STEP_MS_MIN
from coordinator.common.model.errors import CoordinatorError
from coordinator.common.runtime.background import BackgroundTasks
from coordinator.common.runtime.ticks import next_tick
from coordinator.core.control import interface
from coordinator.core.control.batches import batches, results_of
from coordinator.core.control.event_queue import EventQueue
from coordinator.core.control.leader import LeaderControl
from coordinator.core.machine.machine import refusal_if_disabled
from coordinator.core.machine.state import NodeChanged, Transition
from coordinator.core.raft.membership import MembershipChanges
from coordinator.core.raft.protocol.engine import HEARTBEAT_INTERVAL_S
from coordinator.core.raft.protocol.entry import COMMAND_BYTES_MAX
from coordinator.core.serving import server_parts
from coordinator.server.cluster_version import raise_cluster_version
from coordinator.server.grants import GrantGate
from coordinator.server.map_digests import ShardMapDigests
from coordinator.server.planner_process import PlannerProcess
from coordinator.server.rpc.context import LEADER_POLL_S, MasterContext
from coordinator.server.rpc.forward import MasterChannels
from coordinator.server.rpc.sessions import SessionHub

_log = logging.getLogger(__name__)

DISCOVERY_POLL_S = 0.5
"""How often discovery's in-memory view is checked for changes."""
BARRIER_TIMEOUT_S = 5.0
ELECTION_WAIT_S = 0.7
"""How long a master without a leader holds a connecting worker. Longer than an election, but only half of `suspect_s`,
because this master may be partitioned from the others.
"""
DRAIN_S_MAX = 0.02
"""Event processing yields after this long, so that Raft heartbeats (every 50 ms by default) leave on time."""
WAKE_DELAY_S_MIN = 0.001
"""Prevents a wake time in the past from causing a busy loop."""


def _is_failover(change: object) -> bool:
    """Return whether a change makes a worker with shards suspect."""
    if not isinstance(change, NodeChanged) or change.before is None or change.after is None:
        return False
    return change.after.is_suspect and not change.before.is_suspect and not change.after.is_stateless


class LeaderDriver:
    """Delivers events to LeaderControl and executes the actions that it returns."""

    def __init__(
        self,
        *,
        master: MasterContext,
        hub: SessionHub,
        channels: MasterChannels,
        discovery: Discovery,
        on_fatal: Callable[[BaseException], None],
    ) -> None:
        self._master = master
        self._raft = master.raft
        self._config = master.config
        self._clock = master.clock
        self._hub = hub
        self._channels = channels
        self._discovery = discovery
        self._on_fatal = on_fatal
        self._grants = GrantGate(lambda: self._raft.has_lease, self._send_grant)
        self.membership = MembershipChanges(master.raft)
        self._heartbeat_observers = [create(master) for part in server_parts() for create in part.heartbeat_observers]
        self._grant_fillers = [create(master) for part in server_parts() for create in part.grant_fillers]
        self.planning = PlannerProcess(master.config.placement, lambda: self.post(interface.PlanReady()))
        self.control: LeaderControl | None = None
        """The controllers, while they run."""
        self._term = 0
        self._map_digests = ShardMapDigests()
        self._has_stopped = False
        self._tasks = BackgroundTasks(self._on_task_error)
        """The background work and proposals of the current term. A failure is fatal to this master."""
        self._pending: list[interface.Propose] = []
        """Proposals to batch at the end of this event loop iteration."""
        self._events = EventQueue()
        self._is_drain_scheduled = False
        self._is_advance_due = False
        self._wake: asyncio.TimerHandle | None = None
        self._wake_at: Monotonic | None = None
        self._raft.on_leadership(self._on_leadership)
        self._raft.on_transition(self._on_transition)

    def stop(self) -> None:
        """Stop the controllers permanently and close all sessions. Idempotent."""
        self._has_stopped = True
        self._end_term("this master is shutting down")

    @property
    def is_running(self) -> bool:
        """True while the controllers run."""
        return self.control is not None

    def heartbeat(self, node_id: str) -> session_pb2.NodeMetrics | None:
        """Return a worker's latest metrics, or None unless they are recent."""
        live = self.control.live(node_id, self._clock.monotonic()) if self.control else None
        node = self._raft.state.nodes.get(node_id)
        suspect_s = self._config.session.for_worker(node is not None and node.is_stateless).suspect_s
        if live is None or live.heartbeat_age_s is None or live.heartbeat_age_s > suspect_s:
            return None
        return live.metrics

    def _cache_digests(self, node_id: str) -> dict[str, bytes]:
        state = self._raft.state
        readers = (item for part in server_parts() for item in part.cache_digests.items())
        digests = {name: read(self._master, state, node_id) for name, read in readers}
        return digests | self._map_digests.read(state)

    def leader_redirect(self, reason: str) -> session_pb2.Redirect:
        """Build a redirect to the last known leader."""
        leader_id = self._master.leader_id
        return session_pb2.Redirect(
            leader_id=leader_id, leader_address=self._channels.address(leader_id), reason=reason
        )

    async def redirect_unless_leading(self) -> session_pb2.Redirect | None:
        """Return a redirect, or None if this master accepts sessions.

        Wait briefly for an election to finish and the controllers to start. A worker that is redirected in that window
        would back off before reconnecting, which delays its launches.
        """
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + ELECTION_WAIT_S
        while not self._hub.is_attached:
            leads_elsewhere = self._master.leader_id not in ("", self._master.self_id)
            if leads_elsewhere or self._has_stopped or loop.time() >= deadline_s:
                return self.leader_redirect("this master is not the leader")
            await asyncio.sleep(LEADER_POLL_S)
        return None

    # Leadership

    def _on_leadership(self, is_leader: bool, term: int) -> None:
        self._end_term("this master lost leadership")
        if is_leader and not self._has_stopped:
            self._term = term
            self._tasks.spawn(self._start_term(term))

    async def _start_term(self, term: int) -> None:
        """Start the controllers once the state includes every write acknowledged before this term."""
        while True:
            try:
                await self._raft.barrier(BARRIER_TIMEOUT_S)
                break
            except CoordinatorError as error:
                if not self._raft.is_leader or self._raft.term != term:
                    return
                _log.warning("elected in term %d but cannot commit yet: %s", term, error)
                await asyncio.sleep(HEARTBEAT_INTERVAL_S)
        if not self._raft.is_leader or self._raft.term != term:
            return
        self.control = LeaderControl(
            self._raft.state,
            self._config,
            interface.Tokens(),
            self._clock.monotonic(),
            self._clock.wall_ms(),
            random.Random(),
            leader_id=self._master.self_id,
            term=term,
            planning=self.planning,
            lateness=self._raft.lateness,
        )
        _log.info("started controllers for term %d at index %d", term, self._raft.state.index)
        self._hub.attach(self.post, self._build_assignment)
        background = (
            self._watch_discovery(),
            self.membership.run(),
            raise_cluster_version(self._master, self._channels, self.control.supported_versions),
            *(run(self._master) for part in server_parts() for run in part.leader_tasks),
        )
        for work in background:
            self._tasks.spawn(work)
        self._is_advance_due = True
        self._schedule_drain()

    def _end_term(self, reason: str) -> None:
        was_running = self.control is not None
        self.control = None
        self._tasks.cancel()
        self._tasks = BackgroundTasks(self._on_task_error)  # A second cancellation would interrupt their cleanup.
        self._events.clear()
        self._pending.clear()
        self._grants.clear()
        if self._wake is not None:
            self._wake.cancel()
            self._wake = None
        self._wake_at = None
        self._hub.detach(self.leader_redirect(reason))
        if was_running:
            _log.info("stopped controllers for term %d: %s", self._term, reason)

    def _on_task_error(self, name: str, error: BaseException) -> None:
        self._fail(error)

    def _fail(self, error: BaseException) -> None:
        _log.critical("controller failed; shutting down", exc_info=error)
        self._end_term("this master is shutting down after an internal error")
        self._on_fatal(error)

    # Events in

    def post(self, event: interface.Event) -> None:
        """Queue an event, or drop it if the controllers are not running."""
        if self.control is None:
            return
        if isinstance(event, interface.HeartbeatReceived):
            for observe in self._heartbeat_observers:
                observe(event.node_id, event.heartbeat)
        self._events.put(event)
        self._schedule_drain()

    def _on_transition(self, transition: Transition) -> None:
        self.post(interface.Applied(transition.state, transition.changes))
        if self.control is not None and any(map(_is_failover, transition.changes)):
            # Tell stateless workers of the failover at once. Their calls to a frozen primary hang until they learn of
            # it, and their next lease grant may be seconds away.
            message = session_pb2.OpenResponse(shard_map_digest=transition.state.index.to_bytes(8))
            for node in transition.state.nodes.values():
                if node.is_stateless:
                    self._hub.send_to_node(node.id, message)

    async def _watch_discovery(self) -> None:
        service = self._config.discovery.consul.worker_service
        last: frozenset[str] | None = None
        is_first = True
        while True:
            view = self._discovery.healthy(service)
            healthy = view.ids if view.known else None
            if is_first or healthy != last:
                is_first, last = False, healthy
                self.post(interface.DiscoveryReported(healthy))
            if self._discovery.consul_state is None:  # Only Consul reports health.
                return
            await next_tick(DISCOVERY_POLL_S)

    def _schedule_drain(self) -> None:
        if not self._is_drain_scheduled:
            self._is_drain_scheduled = True
            asyncio.get_running_loop().call_soon(self._drain)

    def _on_wake(self) -> None:
        self._wake = self._wake_at = None
        self._is_advance_due = True
        self._schedule_drain()

    def _drain(self) -> None:
        """Deliver queued events, then call `on_advance` if it is due."""
        self._is_drain_scheduled = False
        yield_at = self._clock.monotonic() + DRAIN_S_MAX
        try:
            # Events that arrive meanwhile wait for the next iteration, so other tasks are not starved.
            for _ in range(len(self._events)):
                if self.control is None or not self._events:
                    return
                event = self._events.pop()
                self._run_step(self.control.on_event(self._clock.monotonic(), self._clock.wall_ms(), event))
                if self._clock.monotonic() >= yield_at:
                    break
            if self._is_advance_due and self.control is not None:
                self._is_advance_due = False
                self._run_step(self.control.on_advance(self._clock.monotonic(), self._clock.wall_ms()))
        except Exception as error:
            self._fail(error)
            return
        self._flush_proposals()
        if self._events:
            self._schedule_drain()

    def _run_step(self, step: interface.Reaction) -> None:
        """Execute a step's actions and reset the timer. `next_wake` covers all controllers."""
        for action in step.actions:
            self._execute(action)
        if step.next_wake == self._wake_at:
            return
        if self._wake is not None:
            self._wake.cancel()
            self._wake = None
        self._wake_at = step.next_wake
        if step.next_wake is not None:
            delay_s = max(WAKE_DELAY_S_MIN, step.next_wake - self._clock.monotonic())
            self._wake = asyncio.get_running_loop().call_later(delay_s, self._on_wake)

    # Actions out

    def _execute(self, action: interface.Action) -> None:
        match action:
            case interface.Propose():
                if refusal := refusal_if_disabled(action.command, self._raft.state.cluster_version):
                    self.post(interface.ProposalEnded(action.token, None, refusal))
                else:
                    self._pending.append(action)
            case interface.SendToNode() if action.message.HasField("lease_grant"):
                self._grants.put(action)
            case interface.SendToNode():
                self._send(action)
            case interface.SendAssignment():
                self._hub.send_assignment(action.session)
            case interface.Dispatch():
                message = action.to_proto()
                message.leader_clock_us = self._clock_us()
                self._hub.send_to_node(action.node_id, message)
            case interface.CloseSession():
                self._hub.close(action.session, action.reason, action.final)
            case _:
                assert_never(action)

    def _send_grant(self, action: interface.SendToNode) -> None:
        grant = action.message.lease_grant
        node_id = self._hub.node_id(action.session)
        grant.cache_digests.update(self._cache_digests(node_id))
        grant.leader_unix_ms = self._clock.wall_ms()
        if self._raft.state.time_ms >= grant.leader_unix_ms + CLOCK_STEP_MS_MIN:
            grant.reached_unix_ms = self._raft.state.time_ms
        for fill in self._grant_fillers:
            fill(grant, self._raft.state, node_id)
        self._send(action)

    def _send(self, action: interface.SendToNode) -> None:
        action.message.leader_clock_us = self._clock_us()
        self._hub.send(action.session, action.message)

    def _clock_us(self) -> int:
        return int(self._clock.monotonic() * 1e6)

    def _build_assignment(self, node_id: str) -> session_pb2.Assignment:
        if self.control is None:
            raise asyncio.CancelledError  # Leadership ended while the message was queued.
        return self.control.assignment(node_id)

    def _flush_proposals(self) -> None:
        pending, self._pending = self._pending, []
        start = 0
        for entry, count in batches([action.command for action in pending], COMMAND_BYTES_MAX):
            self._tasks.spawn(self._propose(entry, pending[start : start + count]))
            start += count

    async def _propose(self, entry: command_pb2.Command, actions: Sequence[interface.Propose]) -> None:
        results: Sequence[command_pb2.CommandResult | None] = [None] * len(actions)
        failure: CoordinatorError | None = None
        try:
            results = results_of(await self._raft.propose(entry, is_urgent=True), len(actions))
        except CoordinatorError as error:
            causes = ", ".join(action.command.cause or str(action.token) for action in actions[:3])
            more = f" and {len(actions) - 3} more" if len(actions) > 3 else ""
            _log.info("proposal %s%s failed: %s", causes, more, error)
            failure = error
        self._master.count_outcomes("control", results, failure)
        for action, result in zip(actions, results, strict=True):
            self.post(interface.ProposalEnded(action.token, result, failure))
