"""The executor's stream to one partition's dispatcher. The protocol and lease rules are in dispatch.proto."""

from __future__ import annotations

import asyncio
import logging
import math
import random
from collections import deque
from collections.abc import Callable
from copy import copy
from typing import Any

from coordinator.api.v1 import dispatch_pb2, task_pb2
from coordinator.common.model import Clock
from coordinator.common.model.errors import CoordinatorError, NotPrimary, TimedOut, Unreachable
from coordinator.common.rpc.errors import translate_rpc_errors
from coordinator.common.rpc.state.calls import WATCH_S
from coordinator.common.runtime.background import BackgroundTasks
from coordinator.common.runtime.backoff import Backoff
from coordinator.common.runtime.ticks import next_tick, until_tick_s
from coordinator.features.tasks import model
from worker_agent.tasks.executor.attempt import Attempt, Outcome, Report, Services
from worker_agent.tasks.executor.cycles import Waits

HEARTBEAT_S_MAX = 2.5
SILENCE_S_MIN = 1.0
"""Reconnect when the dispatcher has been silent for two heartbeats, but not sooner than this."""
RECONNECT_S_MAX = 5.0
HANDOFF_S = 2.0
"""A stopping instance gives up on a dispatcher that has been away for this long. The whole cluster may be stopping."""
STATUS_POLL_S = 0.01
_FIELDS = {
    dispatch_pb2.AttemptTiming: "timings",
    dispatch_pb2.AttemptRef: "emitted",
    dispatch_pb2.AttemptPause: "pauses",
    dispatch_pb2.AttemptResult: "results",
}

_log = logging.getLogger(__name__)


def outage_delay_s(outage_s: float) -> float:
    """Return the longest wait between connection attempts, which prolongs an outage by at most a quarter.

    Every attempt fetches the shard map, so frequent attempts by a whole fleet would overload the masters.
    """
    return min(outage_s / 4, RECONNECT_S_MAX)


class DispatcherStream:
    """Stays attached to a dispatcher, and holds the attempts that it assigns across reconnections."""

    def __init__(
        self,
        hello: dispatch_pb2.ExecutorHello,
        status: Callable[[], dispatch_pb2.InstanceStatus],
        services: Services,
        clock: Clock,
        lease_s: float,
    ) -> None:
        self._hello = hello
        self._status = status
        self._services = services
        self._clock = clock
        self._lease_s = lease_s
        self._lease_until_s = -math.inf
        self._heard_at_s = -math.inf
        self._next_frame: asyncio.Future[None] | None = None
        self._written_s = self._echoed_s = -math.inf
        """The last heartbeat that was sent, and the last that was answered."""
        self._backoff = Backoff(0.05, 0.5, random.Random(), jitter=0.5)
        self._outbox: deque[Report] | None = None
        """None while disconnected. The attempts keep what must be sent again."""
        self._is_status_due = False
        self._pool_pause_s = 0.0
        self._wake = asyncio.Event()
        self._outdated: asyncio.Future[None] = asyncio.Future()
        """Done if the current connection began with an earlier hello."""
        self._revoked = BackgroundTasks()
        self.partition = hello.partition
        self.pool = model.split_partition(hello.partition)[0]
        """The pool whose handler processes run its attempts."""
        self.held: dict[tuple[str, int], Attempt] = {}
        self.idle_attempts: set[Attempt] = set()
        self.waits = Waits(self._wake.set)
        self.detached_since_s: float | None = -math.inf
        """None while attached."""
        self.attached = asyncio.Event()
        """Set while connected to a dispatcher that has confirmed the held attempts."""
        self.problem = f"not attached to the dispatcher of {hello.partition} yet"
        """Why it was last detached."""
        self.idle = asyncio.Event()
        """Set while no attempt is held."""
        self.idle.set()
        self._background = [asyncio.create_task(self._stay_attached()), asyncio.create_task(self._keep_lease())]

    async def close(self) -> None:
        """Disconnect and abandon the attempts."""
        tasks = [*self._background, *self._revoked, *(attempt.task for attempt in self.held.values())]
        tasks += self.waits.background
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)

    def offer(self, task_names: list[str], status: Callable[[], dispatch_pb2.InstanceStatus]) -> None:
        """Change what the instance offers. Other tasks need a new connection, which the attempts survive."""
        self._status = status
        self.send_status()
        if set(task_names) != set(self._hello.task_names):
            self._hello.task_names[:] = task_names
            self._outdated.cancel()

    def holds(self, attempt: Attempt) -> bool:
        """Return whether an attempt is still current and under the lease."""
        return self.held.get(attempt.key) is attempt and self._clock.monotonic() < self._lease_until_s

    def stop_attempts(self, outcome: Outcome, reason: str) -> None:
        """Stop all running handlers."""
        for attempt in self.held.values():
            attempt.stop(outcome, reason)

    def send(self, attempt: Attempt, report: Report) -> None:
        """Queue a report for the next frame."""
        # A revoked attempt can share its number with a newer one, if a recovery has lost the task's record.
        if self._outbox is not None and self.held.get(attempt.key) is attempt:
            self._outbox.append(report)
            self._wake.set()

    def send_status(self) -> None:
        """Include the status and a heartbeat in the next frame."""
        self._is_status_due = True
        self._wake.set()

    async def confirm_status(self) -> None:
        """Send the status, and wait for the dispatcher's answer, which follows all assignments made before it."""
        sent_s = self._clock.monotonic()
        while self._echoed_s <= sent_s:
            is_away = self.detached_since_s is not None and self._clock.monotonic() > self.detached_since_s + HANDOFF_S
            if is_away and self._outbox is None:  # The answer to a hello can have assignments too.
                return
            if self._written_s <= sent_s:
                self.send_status()
            await asyncio.sleep(STATUS_POLL_S)

    def pause_pool(self, delay_s: float) -> None:
        """Tell the dispatcher that the pool is throttled."""
        if self._outbox is not None:
            self._pool_pause_s = max(self._pool_pause_s, delay_s)
            self._wake.set()

    @property
    def _heartbeat_s(self) -> float:
        return min(self._lease_s / 4, HEARTBEAT_S_MAX)

    @property
    def _silence_check_s(self) -> float:
        return min(self._heartbeat_s / 2, 1.0)

    async def _keep_lease(self) -> None:
        while True:
            left_s = self._lease_until_s - self._clock.monotonic()
            if left_s <= 0:
                self.stop_attempts(task_pb2.ATTEMPT_OUTCOME_LOST, "the lease expired: the dispatcher did not answer")
            self.send_status()
            await asyncio.sleep(left_s if 0 < left_s < self._heartbeat_s else self._heartbeat_s)

    async def _stay_attached(self) -> None:
        failure: CoordinatorError | None = None
        started_s = self._clock.monotonic()
        while True:
            try:
                await self._attach(failure)
            except CoordinatorError as error:
                failure = copy(error)  # Without its traceback, whose call would keep a closed channel redialling.
            except Exception:
                _log.exception("partition %s: internal error in the executor's stream", self._hello.partition)
            self.problem = f"not attached to the dispatcher of {self._hello.partition}: {failure}"
            if self.detached_since_s is None:
                self.detached_since_s = self._clock.monotonic()
                _log.info("%s; reconnecting", self.problem)
            now_s, delay_s = self._clock.monotonic(), self._backoff.next_s()
            if not self.held or now_s >= self._lease_until_s:  # Otherwise a late reconnect would lose running attempts.
                outage_s = now_s - max(started_s, self.detached_since_s)
                delay_s = max(delay_s, outage_delay_s(outage_s) * random.uniform(0.5, 1.0))
            await asyncio.sleep(delay_s)

    async def _attach(self, failure: CoordinatorError | None) -> None:
        """Run one connection, and raise the CoordinatorError that ends it."""
        link = await self._services.router.connect(self._hello.partition, failure)
        call = link.dispatch.Attach()
        link.streams += 1
        self._outdated = asyncio.Future()
        self._heard_at_s = self._clock.monotonic()
        # If a write fails, the reader gets the call's status.
        writer, reader = asyncio.create_task(self._write(call)), asyncio.create_task(self._read(call, link.address))
        # A frozen dispatcher ends no stream. An idle instance looks for its successor only after a missed heartbeat.
        is_urgent = asyncio.Event()

        async def pause() -> None:
            await is_urgent.wait()
            await next_tick(WATCH_S)

        moved = asyncio.create_task(self._services.router.until_moved(self._hello.partition, link.address, pause))
        try:
            silent_s, is_waiting = 0.0, True
            while True:
                ends: list[asyncio.Future[None]] = [reader, moved, self._outdated]
                if is_waiting:
                    wait_s = until_tick_s(self._silence_check_s)
                else:  # The answer to the next heartbeat normally ends this wait, so the timer does not fire.
                    wait_s = self._heartbeat_s + min(self._heartbeat_s, WATCH_S) - silent_s
                    self._next_frame = asyncio.get_running_loop().create_future()
                    ends.append(self._next_frame)
                await asyncio.wait(ends, timeout=wait_s, return_when=asyncio.FIRST_COMPLETED)
                if self._outdated.done():
                    raise CoordinatorError("the app has other tasks now")
                if reader.done() or moved.done():
                    break
                # Time that this process spent waiting for a CPU does not count, because frames may be waiting too.
                silent_s = min(silent_s + wait_s, self._clock.monotonic() - self._heard_at_s)
                if silent_s > max(2 * self._heartbeat_s, SILENCE_S_MIN):
                    raise TimedOut(f"{link.address} sent nothing for {silent_s:.1f} s")
                is_waiting = bool(self.held) or self.detached_since_s is not None or silent_s > self._heartbeat_s
                (is_urgent.set if is_waiting else is_urgent.clear)()
            (reader if reader.done() else moved).result()
            raise NotPrimary(f"{link.address} no longer hosts the partition")
        finally:
            link.streams -= 1
            self._outbox = None
            self.attached.clear()
            writer.cancel()
            reader.cancel()
            moved.cancel()
            call.cancel()
            await asyncio.gather(writer, reader, moved, return_exceptions=True)

    async def _write(self, call: Any) -> None:
        frame = dispatch_pb2.ExecutorFrame(hello=self._hello)
        for task_id, number in self.held:
            frame.hello.held.add(task_id=task_id, attempt=number)
        outbox = self._outbox = deque(report for attempt in self.held.values() for report in attempt.unconfirmed())
        self._is_status_due = True
        while True:
            self._wake.clear()
            if self._is_status_due:
                self._is_status_due = False
                frame.heartbeat_s = self._written_s = self._clock.monotonic()
                frame.status.CopyFrom(self._status())
                if (spare := self._services.quotas.spare_slots) is not None:
                    allocated = sum(attempt.quotas.is_allocated for attempt in self.held.values())
                    frame.status.slots = min(frame.status.slots, allocated + spare)
                # A task gives up its slot while it waits, or parents could fill the pool and deadlock.
                frame.status.extra_slots = sum(attempt.is_waiting for attempt in self.held.values())
                frame.status.slots += frame.status.extra_slots
                for attempt in self.held.values() if frame.status.is_draining else ():
                    attempt.leave()
            self.waits.report(frame)
            frame.pool_pause_s, self._pool_pause_s = self._pool_pause_s, 0
            size = 0
            while outbox and size < model.BATCH_BYTES:
                report = outbox.popleft()
                getattr(frame, _FIELDS[type(report)]).append(report)
                size += report.ByteSize()
            await call.write(frame)
            if not outbox:
                await self._wake.wait()
            frame = dispatch_pb2.ExecutorFrame()

    async def _read(self, call: Any, address: str) -> None:
        with translate_rpc_errors(address):
            async for frame in call:
                self._apply(frame)
        raise Unreachable(f"{address} closed the stream")

    def _apply(self, frame: dispatch_pb2.DispatcherFrame) -> None:
        self._heard_at_s = self._clock.monotonic()
        if self._next_frame is not None:
            self._next_frame.set_result(None)
            self._next_frame = None
        if frame.lease_s:
            self._lease_s, self.detached_since_s = frame.lease_s, None
            self._backoff.reset()
            self.attached.set()
        if frame.heartbeat_s:
            self._echoed_s = frame.heartbeat_s
            self._lease_until_s = max(self._lease_until_s, frame.heartbeat_s + self._lease_s)
        for ref in frame.result_acks:
            self.held.pop((ref.task_id, ref.attempt), None)
        for ref in frame.revoked:
            if attempt := self.held.pop((ref.task_id, ref.attempt), None):
                attempt.stop(task_pb2.ATTEMPT_OUTCOME_LOST, "the dispatcher revoked the attempt")
                self._revoked.add(attempt.task)
        # Heartbeats continue while idle, so an assignment never has to extend the lease. One that was delayed in
        # transit therefore cannot commit state after its task has been given to another instance.
        for assignment in frame.assignments:
            if (key := (assignment.task_id, assignment.attempt)) not in self.held:
                self.held[key] = Attempt(assignment, self, self._services)
        if frame.grants:
            for (task_id, _), held in self.held.items():
                held.grant = frame.grants.get(task_id, held.grant)
        for notice in frame.notices:
            if attempt := self.held.get((notice.task_id, notice.attempt)):
                attempt.pause.notify(notice)
        for ref in frame.cancels:
            if attempt := self.held.get((ref.task_id, ref.attempt)):
                attempt.stop(task_pb2.ATTEMPT_OUTCOME_CANCELLED, "cancelled by a caller")
        for each in frame.interruptions:
            if attempt := self.held.get((each.task_id, each.attempt)):
                attempt.interrupt(each.cause)
        if self.held:
            self.idle.clear()
        else:
            self.idle.set()
