"""Track local proposals until they commit, fail or time out.

A proposal that a leader change definitely rejected is retried until its deadline. One that may have been applied is
never retried. Every proposal ends by its deadline, even if the engine never calls back.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from dataclasses import dataclass

from pysyncobj import FAIL_REASON

from coordinator.api.v1 import command_pb2
from coordinator.common.model.errors import (
    CoordinatorError,
    InvalidRequest,
    NoLeader,
    OutcomeUnknown,
    Overloaded,
    TimedOut,
)
from coordinator.common.runtime.shielding import shield
from coordinator.core.raft.protocol.consensus import Consensus
from coordinator.core.raft.protocol.engine import PROPOSALS_MAX, Callback
from coordinator.core.raft.protocol.entry import COMMAND_BYTES_MAX

RETRY_S = 0.02
"""Delay before retrying a rejected proposal; a fraction of an election timeout."""
PROPOSE_TIMEOUT_S = 10.0
"""Default deadline of a proposal. After it, the outcome is reported as unknown."""
_RETRYABLE = frozenset({FAIL_REASON.MISSING_LEADER, FAIL_REASON.NOT_LEADER, FAIL_REASON.DISCARDED})


def error_of(reason: int) -> CoordinatorError:
    """Convert a FAIL_REASON other than SUCCESS to an exception.

    In pysyncobj/syncobj.py, QUEUE_FULL, MISSING_LEADER, NOT_LEADER and REQUEST_DENIED occur before anything is
    appended, and DISCARDED means that another entry committed at the same index. These failures are definite.
    LEADER_CHANGED is indefinite, despite its documentation.
    """
    match reason:
        case FAIL_REASON.QUEUE_FULL:
            return Overloaded("the leader's queue is full; try again later")
        case FAIL_REASON.MISSING_LEADER | FAIL_REASON.NOT_LEADER:
            return NoLeader("the leader is changing; try again")
        case FAIL_REASON.DISCARDED:
            return NoLeader("a new leader discarded this command; try again")
        case FAIL_REASON.REQUEST_DENIED:
            return InvalidRequest(
                "the leader rejected this command; check that all masters have the same configuration"
            )
        case _:
            return OutcomeUnknown("the leader changed while the command was in flight; it may be applied")


@dataclass(slots=True)
class _Waiter:
    """The callback of a pending proposal. The engine calls it at most once."""

    future: asyncio.Future[command_pb2.CommandResult]
    reason: int | None = None

    def __call__(self, result: command_pb2.CommandResult | None, reason: int) -> None:
        if self.future.done():
            return
        self.reason = reason
        if reason == FAIL_REASON.SUCCESS and result is not None:
            self.future.set_result(result)
        else:
            self.future.set_exception(error_of(reason))


class Proposals:
    """One master's pending proposals. `consensus` is None while the node is stopped; `wake` schedules a step."""

    def __init__(self, self_id: str, wake: Callable[[], None]) -> None:
        self.consensus: Consensus | None = None
        self.leader_known = asyncio.Event()
        self._self_id = self_id
        self._wake = wake
        self.in_flight = 0
        """Number of proposals awaiting a result. Invariant: at most `PROPOSALS_MAX`."""
        self._waiting: dict[asyncio.Future[command_pb2.CommandResult], None] = {}
        """The result futures of pending proposals. A dict serves as an ordered set, for deterministic simulations."""
        self._has_expired = False
        self._next_barrier: asyncio.Future[None] | None = None
        self._barrier_runner: asyncio.Task[None] | None = None

    async def propose(
        self, command: command_pb2.Command, timeout_s: float | None = None, *, is_urgent: bool = False
    ) -> command_pb2.CommandResult:
        """Replicate a command and return its result, retrying if a leader change definitely rejected it.

        `RaftNode.propose` documents the arguments and errors.
        """
        payload = command.SerializeToString()
        check_size(len(payload))
        if self.in_flight >= PROPOSALS_MAX:
            raise Overloaded(f"{self.in_flight} proposals are in flight at master {self._self_id}; try again later")
        loop = asyncio.get_running_loop()
        deadline = loop.time() + (PROPOSE_TIMEOUT_S if timeout_s is None else timeout_s)
        self.in_flight += 1
        try:
            while True:
                await self._await_leader(loop, deadline)
                outcome = await self._propose_once(loop, payload, deadline, is_urgent)
                if not isinstance(outcome, int):
                    return outcome
                await asyncio.sleep(min(RETRY_S, max(0.0, deadline - loop.time())))
        finally:
            self.in_flight -= 1

    async def _await_leader(self, loop: asyncio.AbstractEventLoop, deadline: float) -> None:
        if not self.leader_known.is_set():
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout_at(deadline):
                    await self.leader_known.wait()
        if loop.time() >= deadline:
            raise NoLeader(f"master {self._self_id} cannot reach a leader; is a majority of the masters running?")

    async def _propose_once(
        self, loop: asyncio.AbstractEventLoop, payload: bytes, deadline: float, is_urgent: bool
    ) -> command_pb2.CommandResult | int:
        """Propose once, and return the result or a retryable FAIL_REASON."""
        if self.consensus is None:
            raise NoLeader(f"master {self._self_id} is not running")
        waiter = _Waiter(loop.create_future())
        timer = loop.call_at(deadline, self._expire, waiter.future)
        self._waiting[waiter.future] = None
        try:
            self.consensus.propose(payload, waiter, is_urgent=is_urgent)
            self._wake()
            return await waiter.future
        except CoordinatorError:
            if waiter.reason is None or waiter.reason not in _RETRYABLE:
                raise
            return waiter.reason
        finally:
            timer.cancel()
            self._waiting.pop(waiter.future, None)
            self._has_expired |= waiter.reason is None

    def _expire(self, future: asyncio.Future[command_pb2.CommandResult]) -> None:
        if not future.done():
            future.set_exception(TimedOut("timed out waiting for the commit; the command may be applied"))

    def prune(self) -> None:
        """Remove the callbacks of timed-out or cancelled proposals from the engine. Cheap if there are none."""
        if self._has_expired and self.consensus is not None:
            self._has_expired = False
            self.consensus.forget(_is_done)

    def halt(self) -> None:
        """Fail all pending proposals because the node has stopped."""
        self.consensus = None
        self.leader_known.clear()
        for future in list(self._waiting):
            if not future.done():
                future.set_exception(OutcomeUnknown(f"master {self._self_id} stopped; the command may be applied"))

    async def close(self) -> None:
        """Cancel the barrier task. Call after `halt`."""
        if self._barrier_runner:
            self._barrier_runner.cancel()
            await asyncio.gather(self._barrier_runner, return_exceptions=True)

    # Barriers

    async def barrier(self, timeout_s: float | None = None) -> None:
        """Wait until the local state includes every write acknowledged before this call (`RaftNode.barrier`).

        This commits a barrier, a command that does nothing. Concurrent callers share the next barrier, because one that
        is already in flight may miss recent writes.
        """
        loop = asyncio.get_running_loop()
        if self._next_barrier is None:
            self._next_barrier = loop.create_future()
            # Suppress asyncio's "exception was never retrieved" warning if all waiters have left.
            self._next_barrier.add_done_callback(lambda done: done.cancelled() or done.exception())
        if self._barrier_runner is None:
            self._barrier_runner = loop.create_task(self._run_barriers(), name="raft barriers")
        shared = shield(self._next_barrier)
        try:
            await asyncio.wait_for(shared, PROPOSE_TIMEOUT_S if timeout_s is None else timeout_s)
        except TimeoutError:
            raise TimedOut("timed out waiting for a majority of the masters") from None

    async def _run_barriers(self) -> None:
        try:
            while (current := self._next_barrier) is not None:
                self._next_barrier = None
                try:
                    await self._commit_barrier()
                except CoordinatorError as error:
                    current.set_exception(error)
                except asyncio.CancelledError:
                    current.set_exception(NoLeader(f"master {self._self_id} stopped"))
                    raise
                else:
                    current.set_result(None)
        finally:
            self._barrier_runner = None

    async def _commit_barrier(self) -> None:
        """Commit one barrier. It changes nothing, so it is retried even if its outcome is unknown."""
        barrier = command_pb2.Command(cause="barrier", barrier=command_pb2.Barrier())
        while True:
            try:
                await self.propose(barrier)
                return
            except OutcomeUnknown:
                if self.consensus is None:
                    raise NoLeader(f"master {self._self_id} stopped") from None


def _is_done(callback: Callback) -> bool:
    return isinstance(callback, _Waiter) and callback.future.done()


def check_size(size_bytes: int) -> None:
    """Raise InvalidRequest if a command is too large to propose."""
    if size_bytes > COMMAND_BYTES_MAX:
        raise InvalidRequest(
            f"the command has {size_bytes} bytes, at most {COMMAND_BYTES_MAX} are allowed; "
            "split it into smaller requests"
        )
