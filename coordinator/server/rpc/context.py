"""State reads and command submission for all of a master's services.

Reads use the local state. A linearizable read returns immediately on a leader with a lease. Otherwise it waits for a
barrier, which commits only while a majority follows the leader. A stale read never waits.
"""

from __future__ import annotations

import asyncio
import uuid
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any

from grpc import aio

from coordinator.api.v1 import cluster_pb2, command_pb2, session_pb2
from coordinator.common.config.machine_files import MachineFiles
from coordinator.common.config.settings import ClusterConfig, MasterSettings
from coordinator.common.model import UNSET_MS, Clock, WallMs
from coordinator.common.model.errors import (
    CoordinatorError,
    DefiniteError,
    Expired,
    InvalidRequest,
    NoLeader,
    OutcomeUnknown,
    RefusalReason,
    Refused,
)
from coordinator.common.runtime.loop_budget import LoopBudget
from coordinator.common.tls.credentials import Credentials
from coordinator.core.control.batches import batches, results_of
from coordinator.core.machine.machine import refusal_if_disabled
from coordinator.core.machine.state import State
from coordinator.core.placement.plan import Plan
from coordinator.core.raft.node import RaftNode
from coordinator.core.raft.protocol.entry import COMMAND_BYTES_MAX
from coordinator.core.raft.protocol.proposals import PROPOSE_TIMEOUT_S, check_size
from coordinator.core.serving import Call, Master
from coordinator.server.rpc.request_ids import current_request

CALL_TIMEOUT_S = 30.0
"""Default and maximum timeout of a call."""
RESPONSE_RESERVE_S = 0.05
"""Time reserved for the response to reach the caller before its deadline."""
LEADER_POLL_S = 0.02
LEADER_WAIT_S = 3.0
"""How long a call waits for an election to end before it is refused with NoLeader."""
VERSION_WAIT_S = 2.0
"""How long a call waits for the cluster version to rise. The leader raises it once it has reached every master."""
REQUEST_ID_BYTES_MAX = 200


@dataclass(slots=True)
class _CommandGroup:
    """The commands that the calls of one batch submitted in this event loop iteration."""

    commands: list[command_pb2.Command] = field(default_factory=list)
    results: asyncio.Task[list[command_pb2.CommandResult]] | None = None


@dataclass(slots=True)
class MasterContext:
    """The interface between a master and its services."""

    config: ClusterConfig
    """See `Master.config`."""
    self_id: str
    raft: RaftNode
    clock: Clock
    channel: Callable[[str], aio.Channel]
    started_ms: WallMs
    stopping: asyncio.Event
    """Set when shutdown begins, which ends all streams."""
    has_failed: bool = False
    """See `Master.has_failed`."""
    credentials: Credentials | None = None
    machine: MachineFiles = field(default_factory=MachineFiles)
    heartbeat: Callable[[str], session_pb2.NodeMetrics | None] = lambda node_id: None
    """See `Master.heartbeat`."""
    starved: Callable[[], list[str]] = list
    placement_plan: Callable[[], Plan | None] = lambda: None
    is_damped: Callable[[], bool] = lambda: False
    count_proposal: Callable[[str, str, int], None] = lambda source, outcome, count: None
    """Metrics callback for finished proposals: (source, outcome, count)."""
    budget: LoopBudget = field(default_factory=LoopBudget)
    """Shared by all bulk work on the Raft loop."""
    _groups: dict[int, _CommandGroup] = field(default_factory=dict, compare=False, repr=False)
    """By `id` of the batch's call."""
    _shared: dict[object, Any] = field(default_factory=dict, compare=False, repr=False)

    def shared[T](self, create: Callable[[Master], T]) -> T:
        """Return the object that `create(self)` builds, creating it on first use."""
        if create not in self._shared:
            self._shared[create] = create(self)
        instance: T = self._shared[create]
        return instance

    @property
    def certificate_expires_ms(self) -> WallMs:
        """When this master's certificate expires; UNSET_MS without TLS."""
        return self.credentials.expires_ms if self.credentials else UNSET_MS

    @property
    def role(self) -> str:
        """The role that operators see. Raft calls a standby a learner too, but a standby needs no operator."""
        role = str(self.raft.status().role)
        return "standby" if role == "learner" and self.is_standby else role

    @property
    def is_learner(self) -> bool:
        """Whether this master is listed as a voter but its disk is not admitted yet, as after a disk replacement."""
        return self.role == "learner"

    @property
    def is_standby(self) -> bool:
        """Whether the list of masters has this one as a non-voting member."""
        return any(each.id == self.self_id and not each.is_voter for each in self.raft.members)

    @property
    def me(self) -> MasterSettings:
        """This master's configuration."""
        return self.master(self.self_id)

    def master(self, master_id: str) -> MasterSettings:
        """Return a master's configuration. Raises KeyError for an unknown id."""
        for master in self.config.masters:
            if master.id == master_id:
                return master
        raise KeyError(master_id)

    @property
    def leader_id(self) -> str:
        """The leader's id; empty if it is unknown or disconnected."""
        return self.raft.leader_id or ""

    async def read(self, consistency: cluster_pb2.Consistency.ValueType, call: Call | None) -> State:
        """Return the state at the requested consistency. Raises NoLeader or TimedOut."""
        if consistency != cluster_pb2.CONSISTENCY_STALE:
            await self.wait_for_leader(min(LEADER_WAIT_S, time_left_s(call)))
            await self.raft.read_barrier(time_left_s(call))
        if call is not None:
            await self.budget.wait()  # One barrier can release hundreds of reads.
        return self.raft.state

    async def submit(self, command: command_pb2.Command, request_id: str, call: Call | None) -> command_pb2.Applied:
        """Propose a command and wait until it is applied.

        `request_id` is the idempotency key and the default cause. One is generated if it is empty. Raises Refused if
        the state machine refuses the command, and any error of `RaftNode.propose`.
        """
        (applied,) = await self.submit_all([(command, request_id)], call)
        return applied

    async def submit_all(
        self, requests: Sequence[tuple[command_pb2.Command, str]], call: Call | None
    ) -> list[command_pb2.Applied]:
        """Submit (command, request id) pairs in order, batched into few log entries.

        A refusal does not stop later commands; the first one is raised at the end. After any error, it is safe to
        resubmit all commands with the same request ids.
        """
        origin = current_request.get()
        for command, request_id in requests:
            if len(request_id.encode()) > REQUEST_ID_BYTES_MAX:
                raise InvalidRequest(
                    f"request_id has {len(request_id.encode())} bytes; use at most {REQUEST_ID_BYTES_MAX}, such as a "
                    "UUID"
                )
            command.request_id = request_id or uuid.uuid4().hex
            command.cause = command.cause or command.request_id
            if origin and request_id:
                command.origin.CopyFrom(origin)
            check_size(command.ByteSize())
        if not self.leader_id:
            await self.wait_for_leader(min(LEADER_WAIT_S, time_left_s(call)))
        commands = [command for command, _ in requests]
        for command in commands:
            if refusal_if_disabled(command, self.raft.state.cluster_version):
                await self._wait_until_enabled(command, call)
        if (group := self._groups.get(id(call))) is None:
            results = await self._commit(commands, call)
        else:
            start = len(group.commands)
            group.commands += commands
            group.results = group.results or asyncio.create_task(self._commit_group(group, call))
            results = (await group.results)[start : start + len(commands)]
        for result in results:
            if result.HasField("refusal"):
                refusal = result.refusal
                raise Refused(RefusalReason(refusal.code), refusal.message, is_busy=refusal.is_busy)
        return [result.applied for result in results]

    @contextmanager
    def grouping_commands(self, call: Call) -> Iterator[None]:
        """Let concurrent submissions of one call share log entries. They share its deadline and cancellation."""
        self._groups[id(call)] = _CommandGroup()
        try:
            yield
        finally:
            del self._groups[id(call)]

    async def _commit_group(self, group: _CommandGroup, call: Call | None) -> list[command_pb2.CommandResult]:
        commands, group.commands, group.results = group.commands, [], None
        return await self._commit(commands, call)

    async def _commit(
        self, commands: Sequence[command_pb2.Command], call: Call | None
    ) -> list[command_pb2.CommandResult]:
        results: list[command_pb2.CommandResult] = []
        for entry, count in batches(commands, COMMAND_BYTES_MAX):
            try:
                results += await self._propose(entry, count, call)
            except DefiniteError as error:
                if not results:
                    raise
                done = f"only {len(results)} of {len(commands)} changes were applied"
                raise OutcomeUnknown(f"{done}: {error}; retry with the same request id") from None
        return results

    async def _wait_until_enabled(self, command: command_pb2.Command, call: Call | None) -> None:
        """Wait briefly for the cluster version that a command needs. Raises Refused if it stays too low."""
        # This master may not have applied the latest version change yet.
        await self.raft.read_barrier(time_left_s(call))
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + min(VERSION_WAIT_S, time_left_s(call) / 2)
        while refusal := refusal_if_disabled(command, self.raft.state.cluster_version):
            if loop.time() >= deadline_s:
                raise refusal
            await asyncio.sleep(LEADER_POLL_S)

    async def _propose(
        self, entry: command_pb2.Command, count: int, call: Call | None
    ) -> list[command_pb2.CommandResult]:
        failure: CoordinatorError | None = None
        results: list[command_pb2.CommandResult | None] = [None] * count
        try:
            if not (left_s := time_left_s(call)):
                raise Expired("too little time is left to commit the change; retry with a longer timeout")
            # A batch gains little from waiting for more proposals.
            result = await self.raft.propose(entry, min(left_s, PROPOSE_TIMEOUT_S), is_urgent=count > 1)
            answered = results_of(result, count)
            results[:] = answered
        except CoordinatorError as error:
            failure = error
            raise
        finally:
            self.count_outcomes("api", results, failure)
        return answered

    def count_outcomes(
        self, source: str, results: Sequence[command_pb2.CommandResult | None], failure: CoordinatorError | None
    ) -> None:
        """Record metrics for the proposals of one log entry."""
        unknown = type(failure).__name__ if failure is not None else "cancelled"
        outcomes: dict[str, int] = {}  # Creating a Counter would cost 2 us per entry.
        for result in results:
            outcome = unknown if result is None else result.WhichOneof("outcome") or "none"
            outcomes[outcome] = outcomes.get(outcome, 0) + 1
        for outcome, count in outcomes.items():
            self.count_proposal(source, outcome, count)

    async def wait_for_leader(self, timeout_s: float) -> str:
        """Return the leader's id. Raises NoLeader if there is none within `timeout_s`."""
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + timeout_s
        while not (leader_id := self.leader_id):
            if loop.time() >= deadline_s:
                reason = f"cluster {self.config.name!r} has no leader (reported by {self.self_id})"
                if missing := self.raft.missing_initial_peers:
                    reason += f"; bootstrap requires all masters, and {', '.join(missing)} cannot be reached"
                raise NoLeader(reason)
            await asyncio.sleep(LEADER_POLL_S)
        return leader_id


def time_left_s(call: Call | None) -> float:
    """Return the seconds left to handle a call, at most CALL_TIMEOUT_S."""
    remaining_s = None if call is None else call.time_remaining()
    if remaining_s is None:
        return CALL_TIMEOUT_S
    return max(0.0, min(remaining_s - RESPONSE_RESERVE_S, CALL_TIMEOUT_S))
