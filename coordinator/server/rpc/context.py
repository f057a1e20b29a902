"""What every servicer of a master needs, and what every call does: read the state, propose a command.

Consistency: a linearizable read takes this master's own state, at once on a leader with a lease, else after a barrier,
which commits only while a majority follows the leader. A stale read takes that state as it is.
"""

from __future__ import annotations

import asyncio
import uuid
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from coordinator.api.v1 import cluster_pb2, command_pb2
from coordinator.config.settings import ClusterConfig, MasterSettings
from coordinator.control.batches import batches, results_of
from coordinator.machine.machine import refusal_if_disabled
from coordinator.machine.state import State
from coordinator.model import NEVER_MS, Clock, WallMs
from coordinator.model.errors import (
    CoordinatorError,
    DefiniteError,
    InvalidRequest,
    NoLeader,
    OutcomeUnknown,
    RefusalReason,
    Refused,
)
from coordinator.raft.node import RaftNode
from coordinator.raft.protocol.proposals import check_size
from coordinator.serving import Call

CALL_TIMEOUT_S = 30.0
"""Deadline of a call whose caller set none."""
ANSWER_RESERVE_S = 0.05
"""What is left of a caller's deadline for the answer's way back, so that it is an answer and not silence."""
LEADER_POLL_S = 0.02
LEADER_WAIT_S = 3.0
"""How long a call waits for an election to end before it is refused with NoLeader."""
REQUEST_ID_BYTES_MAX = 200


@dataclass(frozen=True, slots=True)
class MasterContext:
    """One master, as its servicers see it."""

    config: ClusterConfig
    self_id: str
    raft: RaftNode
    clock: Clock
    started_ms: WallMs
    stopping: asyncio.Event
    """Set when the daemon begins to stop: streams end."""
    certificate_expires_ms: WallMs = NEVER_MS
    """When this master's certificate ends; NEVER_MS with plain text."""
    count_proposal: Callable[[str, str, int], None] = lambda source, outcome, count: None
    """Told of proposals that ended: who wanted them, their outcome, and how many."""

    @property
    def me(self) -> MasterSettings:
        """This master's line in the table."""
        return self.master(self.self_id)

    def master(self, master_id: str) -> MasterSettings:
        """A master's line in the table; KeyError for one that is not there."""
        for master in self.config.masters:
            if master.id == master_id:
                return master
        raise KeyError(master_id)

    @property
    def leader_id(self) -> str:
        """Id of the leader; empty when this master knows none, or has lost the connection to the one that it knew."""
        return self.raft.leader_id or ""

    async def read(self, consistency: cluster_pb2.Consistency.ValueType, call: Call | None) -> State:
        """The state as fresh as asked for. Raises NoLeader or TimedOut when that cannot be had in time."""
        if consistency != cluster_pb2.CONSISTENCY_STALE:
            await self.wait_for_leader(min(LEADER_WAIT_S, time_left_s(call)))
            await self.raft.read_barrier(time_left_s(call))
        return self.raft.state

    async def submit(self, command: command_pb2.Command, request_id: str, call: Call | None) -> command_pb2.Applied:
        """Proposes a request's command and waits until it is applied.

        The request id, made here when the caller gave none, is the command's name and its cause. Raises Refused with
        the machine's reason, and what RaftNode.propose raises.
        """
        (applied,) = await self.submit_all([(command, request_id)], call)
        return applied

    async def submit_all(
        self, requests: Sequence[tuple[command_pb2.Command, str]], call: Call | None
    ) -> list[command_pb2.Applied]:
        """Like `submit` for many commands with their request ids, in few log entries; their order is kept.

        One that is refused stops no other; Refused has the first one's reason. After any error, the same request ids
        make it safe to submit all of them again.
        """
        for command, request_id in requests:
            if len(request_id.encode()) > REQUEST_ID_BYTES_MAX:
                raise InvalidRequest(
                    f"request_id has {len(request_id.encode())} bytes; use at most {REQUEST_ID_BYTES_MAX}, such as a "
                    "UUID"
                )
            command.request_id = request_id or uuid.uuid4().hex
            command.cause = command.cause or command.request_id
            check_size(command.ByteSize(), self.config.raft.command_bytes_max)
        await self.wait_for_leader(min(LEADER_WAIT_S, time_left_s(call)))
        for command, _ in requests:
            if refusal_if_disabled(command, self.raft.state.cluster_version):
                # This master may not have applied the latest version change yet.
                await self.raft.read_barrier(time_left_s(call))
                if refusal := refusal_if_disabled(command, self.raft.state.cluster_version):
                    raise refusal
        results: list[command_pb2.CommandResult] = []
        for entry, count in batches([command for command, _ in requests], self.config.raft.command_bytes_max):
            try:
                results += await self._propose(entry, count, call)
            except DefiniteError as error:
                if not results:
                    raise
                done = f"{len(results)} of {len(requests)} changes are made, the others are not"
                raise OutcomeUnknown(f"{done}: {error}; ask again with the same request id") from None
        for result in results:
            if result.HasField("refusal"):
                raise Refused(RefusalReason(result.refusal.code), result.refusal.message)
        return [result.applied for result in results]

    async def _propose(
        self, entry: command_pb2.Command, count: int, call: Call | None
    ) -> list[command_pb2.CommandResult]:
        failure: CoordinatorError | None = None
        results: list[command_pb2.CommandResult | None] = [None] * count
        try:
            result = await self.raft.propose(entry, min(time_left_s(call), self.config.raft.propose_timeout_s))
            answered = results_of(result, count)
            results[:] = answered
        except CoordinatorError as error:
            failure = error
            raise
        finally:
            self.count_ended("api", results, failure)
        return answered

    def count_ended(
        self, source: str, results: Sequence[command_pb2.CommandResult | None], failure: CoordinatorError | None
    ) -> None:
        """Counts how the proposals of one log entry ended."""
        unknown = type(failure).__name__ if failure is not None else "cancelled"
        outcomes: dict[str, int] = {}  # A Counter takes 2 us to make, for one proposal as for a thousand.
        for result in results:
            outcome = unknown if result is None else result.WhichOneof("outcome") or "none"
            outcomes[outcome] = outcomes.get(outcome, 0) + 1
        for outcome, count in outcomes.items():
            self.count_proposal(source, outcome, count)

    async def wait_for_leader(self, timeout_s: float) -> str:
        """Id of the leader that this master knows. Raises NoLeader when there is none within `timeout_s`."""
        loop = asyncio.get_running_loop()
        give_up_at_s = loop.time() + timeout_s
        while not (leader_id := self.leader_id):
            if loop.time() >= give_up_at_s:
                reason = f"no master leads cluster {self.config.name!r} at the moment, as far as {self.self_id} knows"
                if missing := self.raft.missing_initial_peers:
                    reason += f"; a new cluster begins with all its masters, and {', '.join(missing)} cannot be reached"
                raise NoLeader(reason)
            await asyncio.sleep(LEADER_POLL_S)
        return leader_id


def time_left_s(call: Call | None) -> float:
    """Seconds that a call may still take here; CALL_TIMEOUT_S when its caller set no deadline."""
    remaining_s = None if call is None else call.time_remaining()
    if remaining_s is None:
        return CALL_TIMEOUT_S
    return max(0.0, min(remaining_s - ANSWER_RESERVE_S, CALL_TIMEOUT_S))
