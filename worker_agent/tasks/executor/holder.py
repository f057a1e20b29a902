"""The instance's side of the protocols in dispatch.proto: its streams, its slots and the attempts that it holds. Pure.

An attempt is *bound* to the stream that assigned or last reclaimed it. Its writes and requests are sent on that stream,
and are kept until they are answered. The instance never looks for a new owner: that owner finds the attempt in its
task's row, and reclaims it.

An attempt is *confirmed* as of the time at which the instance sent the latest message that its owner has answered. A
step may start only within `suspect_s` of that time, and the attempt is abandoned one lease after it.

A *stray* is an attempt that has no stream, or has not been confirmed for `suspect_s`. The heartbeats on all streams
list the strays, so that their current owners can reclaim or revoke them.
"""

from __future__ import annotations

import math
from collections import Counter, deque
from collections.abc import Callable
from random import Random
from typing import Protocol

from coordinator.api.v1.dispatch_pb2 import (
    AttemptMessage,
    AttemptNotice,
    AttemptReply,
    AttemptReport,
    AttemptRequest,
    AttemptWrite,
    DispatcherFrame,
    InstanceFrame,
    OwnerMessage,
    PoolOffer,
    TaskAssignment,
)
from coordinator.common.model import Clock
from coordinator.common.model.clock import LEASE_MARGIN
from coordinator.features.tasks.model import BATCH_BYTES, BATCH_TASKS_MAX
from worker_agent.tasks.executor.slots import Slots

CHECK_S = 0.25
"""The period of `check`. A change of load that another dispatcher's tasks caused is reported within this time."""


class Listener(Protocol):
    """Receives the owner's messages for one attempt."""

    def on_ack(self, number: int) -> None:
        """Handle the owner's ack that the writes up to `number` are durable."""

    def on_reply(self, reply: AttemptReply) -> None:
        """Handle the reply to a request."""

    def on_notice(self, notice: AttemptNotice) -> None:
        """Handle a notice from the owner, such as a signal or a cancellation."""

    def on_confirmed(self) -> None:
        """Handle an increase of `Held.confirmed_s`."""

    def on_revoked(self, reason: str) -> None:
        """Stop the handler, and then give up the slot. Nothing more is sent or received."""


class Stream:
    """One connection to a shard worker. `wake` is called whenever `Holder.take_frame` has something."""

    def __init__(self, wake: Callable[[], None]) -> None:
        self.wake = self.wake_lazily = wake
        """`wake_lazily` is called for writes that nothing waits for, and may delay the frame."""
        self.held: dict[int, Held] = {}
        self.messages: deque[tuple[AttemptMessage, int]] = deque()
        self.assignments = Counter[str]()
        self.due_offers: set[str] = set()
        self.due_loads: set[str] = set()
        self.sent_loads: dict[str, tuple[int, int, int, int, bool]] = {}
        self.is_heartbeat_due = False
        self.heartbeat_s = self.answered_s = self.first_unanswered_s = -math.inf
        """The send times of the last heartbeat, of the last answered one, and of the first unanswered one."""


class Held:
    """An attempt that this instance holds."""

    listener: Listener

    def __init__(self, attempt_id: int, assignment: TaskAssignment, confirmed_s: float, now_s: float) -> None:
        self.id = attempt_id
        self.assignment = assignment
        self.stream: Stream | None = None
        self.confirmed_s = confirmed_s
        self.received_s = now_s
        self.writes = 0
        self.unacked: deque[tuple[AttemptMessage, int, float]] = deque()
        """The writes without an ack, each with its size and the time at which it was sent."""
        self.unacked_bytes = 0
        self.requests: dict[int, AttemptMessage] = {}
        self.report: AttemptMessage | None = None
        self.has_slot = self.is_current = True
        self.last_write = 0
        """The number of the write that carries the attempt's result; 0 until then."""


class Holder:
    """Tracks an instance's attempts, slots and streams. Call `check` every CHECK_S while `is_busy`.

    The `start` callback runs a new attempt.
    """

    def __init__(
        self, clock: Clock, rng: Random, lease_s: float, suspect_s: float, start: Callable[[Held], Listener]
    ) -> None:
        self.held: dict[int, Held] = {}
        self.streams: dict[Stream, None] = {}
        self.pools: dict[str, Slots] = {}
        self._offers: dict[str, PoolOffer] = {}
        self._clock = clock
        self._rng = rng
        self._lease_s = lease_s
        self._suspect_s = min(suspect_s, lease_s)
        self._start = start
        self._has_changed_loads = False
        self._denied_s = -math.inf
        """When it last told an owner that it does not hold an attempt. That attempt's assignment may still arrive, so
        an assignment that was claimed before this time starts unconfirmed."""

    @property
    def is_busy(self) -> bool:
        """Whether `check` may have anything to do."""
        return bool(self.held) or self._has_changed_loads or any(each.has_demand for each in self.pools.values())

    # Slots

    def offer(self, offer: PoolOffer, slots: int, spare: int | None = None) -> None:
        """Set what a pool offers, and how many tasks it accepts now."""
        pool = self.pools.setdefault(offer.pool, Slots(self._rng))
        if offer != self._offers.get(offer.pool):
            self._offers[offer.pool] = offer
            for stream in self.streams:
                stream.due_offers.add(offer.pool)
                stream.wake()
        if (slots, spare) != (pool.slots, pool.spare):
            has_grown, pool.slots, pool.spare = slots > pool.slots, slots, spare
            self._on_slots_changed(offer.pool, *(self.streams if has_grown else ()))

    def set_has_slot(self, held: Held, has_slot: bool) -> None:
        """Free an attempt's slot, during a wait or at its end, or occupy one again."""
        if has_slot != held.has_slot:
            held.has_slot = has_slot
            self.pools[held.assignment.pool].occupy(held.assignment.priority, 1 if has_slot else -1)
            self._on_slots_changed(held.assignment.pool, *filter(None, [held.stream]))

    def _on_slots_changed(self, pool: str, *concerned: Stream) -> None:
        self._has_changed_loads = True
        for stream in (*concerned, *self.pools[pool].allot(self._clock.monotonic())):
            assert isinstance(stream, Stream)
            stream.due_loads.add(pool)
            stream.wake()

    # Streams

    def connect(self, wake: Callable[[], None]) -> Stream:
        """Start a stream. The caller adds the hello to its first frame."""
        self.streams[stream := Stream(wake)] = None
        stream.due_offers.update(self._offers)
        stream.due_loads.update(self._offers)
        stream.is_heartbeat_due = True
        return stream

    def disconnect(self, stream: Stream) -> None:
        """End a stream. Its attempts wait to be reclaimed."""
        del self.streams[stream]
        for held in stream.held.values():
            held.stream = None
        for name, pool in self.pools.items():
            pool.drop(stream)
            self._on_slots_changed(name)

    def ping(self, stream: Stream) -> None:
        """Send a heartbeat now."""
        stream.is_heartbeat_due = True
        stream.due_loads.update(self.pools)  # `is_shared` can expire without any event.
        stream.wake()

    def take_frame(self, stream: Stream) -> InstanceFrame | None:
        """Return the next frame to send, if there is anything."""
        frame, now_s, size_bytes = InstanceFrame(), self._clock.monotonic(), 0
        while stream.messages and size_bytes < BATCH_BYTES and len(frame.messages) < BATCH_TASKS_MAX:
            message, message_bytes = stream.messages.popleft()
            frame.messages.append(message)
            size_bytes += message_bytes
        if stream.due_offers:
            frame.offers.extend(self._offers[each] for each in stream.due_offers)
            stream.due_offers = set()
        while stream.due_loads:
            pool = stream.due_loads.pop()
            if (load := self._load(stream, pool, now_s)) != stream.sent_loads.get(pool):
                free, unreserved, busy, assignments, is_shared = stream.sent_loads[pool] = load
                frame.loads.add(
                    pool=pool, free=free, unreserved=unreserved, busy=busy, assignments=assignments, is_shared=is_shared
                )
        if stream.is_heartbeat_due:
            if stream.answered_s >= stream.heartbeat_s:
                stream.first_unanswered_s = now_s
            stream.is_heartbeat_due, stream.heartbeat_s, frame.is_heartbeat = False, now_s, True
            frame.held.extend(stream.held)
            frame.strays.update({each.id: each.assignment.task_id for each in self._strays(now_s)})
        if not size_bytes and not frame.ByteSize():
            return None
        frame.sent_s = now_s
        return frame

    def _load(self, stream: Stream, name: str, now_s: float) -> tuple[int, int, int, int, bool]:
        pool = self.pools[name]
        return *pool.free_for(stream), pool.busy, stream.assignments[name], pool.is_shared(now_s)

    def _strays(self, now_s: float) -> list[Held]:
        since_s = now_s - self._suspect_s
        return [
            each for each in self.held.values() if not each.stream or max(each.confirmed_s, each.received_s) < since_s
        ]

    def on_frame(self, stream: Stream, frame: DispatcherFrame) -> None:
        """Apply a frame from a shard worker."""
        now_s = self._clock.monotonic()
        for message in frame.messages:
            kind, held = message.WhichOneof("kind"), self.held.get(message.attempt_id)
            if held is None:
                if kind == "assignment":
                    self._on_assignment(stream, message, frame.heard_s, now_s)
                elif kind == "reclaim":
                    self._denied_s = now_s
                    _send(stream, AttemptMessage(attempt_id=message.attempt_id, is_unknown=True))
            elif kind == "revocation":
                self._revoke(held, message.revocation)
            elif kind == "reclaim" and message.reclaim < held.writes - len(held.unacked):
                # The owner lacks writes that cannot be sent again. Either its shard was recovered from an older copy,
                # and it must end the attempt, or it has been replaced, and can change nothing.
                _send(stream, AttemptMessage(attempt_id=held.id, is_unknown=True))
            elif kind == "reclaim":
                self._on_ack(held, message.reclaim)
                self._bind(held, stream)
            elif held.stream is not stream:
                continue
            elif kind == "ack":
                self._on_ack(held, message.ack)
            elif kind == "reply" and held.requests.pop(message.reply.number, None) is not None:
                held.listener.on_reply(message.reply)
            elif kind == "notice":
                held.listener.on_notice(message.notice)
        for confirmation in frame.confirmations:
            stream.answered_s = max(stream.answered_s, confirmation.sent_s)
            for held in filter(None, map(stream.held.get, confirmation.attempt_ids)):
                _confirm(held, confirmation.sent_s)
        for demand in frame.demands:
            if pool := self.pools.get(demand.pool):
                pool.set_demand(stream, demand, now_s)
                self._on_slots_changed(demand.pool, stream)

    def _on_assignment(self, stream: Stream, message: OwnerMessage, confirmed_s: float, now_s: float) -> None:
        assignment = message.assignment
        stream.assignments[assignment.pool] += 1
        if self.pools[assignment.pool].accept(stream, assignment.priority, assignment.user, now_s):
            confirmed_s = confirmed_s if confirmed_s > self._denied_s else -math.inf
            held = Held(message.attempt_id, assignment, confirmed_s, now_s)
            self.held[held.id] = stream.held[held.id] = held
            held.stream, held.listener = stream, self._start(held)
            # The first step needs a recent confirmation. Ask now, so that it arrives while the handler starts.
            if confirmed_s < now_s - self._suspect_s / 2:
                self.ping(stream)
            # The dispatcher has counted this slot itself, so its load can wait for the next frame.
            stream.due_loads.add(assignment.pool)
            self._on_slots_changed(assignment.pool)
        else:
            _send(stream, AttemptMessage(attempt_id=message.attempt_id, is_declined=True))
            self._on_slots_changed(assignment.pool, stream)

    def _bind(self, held: Held, stream: Stream) -> None:
        if not held.is_current:
            return
        if held.stream:
            del held.stream.held[held.id]
        held.stream, stream.held[held.id] = stream, held
        for message in (*filter(None, [held.report]), *(each for each, _, _ in held.unacked), *held.requests.values()):
            _send(stream, message)
        self.ping(stream)

    def _on_ack(self, held: Held, number: int) -> None:
        sent_s = -math.inf
        while held.unacked and held.unacked[0][0].write.number <= number:
            _, size_bytes, sent_s = held.unacked.popleft()
            held.unacked_bytes -= size_bytes
        _confirm(held, sent_s)
        if held.last_write and number >= held.last_write:
            self._forget(held)
        held.listener.on_ack(number)

    def _revoke(self, held: Held, reason: str) -> None:
        self._forget(held)
        held.listener.on_revoked(reason)

    def _forget(self, held: Held) -> None:
        del self.held[held.id]
        if held.stream:
            del held.stream.held[held.id]
        held.stream, held.is_current = None, False

    def check(self) -> None:
        """End the attempts whose leases have run out, and send the heartbeats and loads that are due."""
        now_s = self._clock.monotonic()
        for held in [each for each in self.held.values() if not self.has_lease(each)]:
            self._revoke(held, "the lease expired: the task's owner did not answer")
        has_strays = bool(self._strays(now_s))
        for stream in self.streams:
            if (stream.held or has_strays) and now_s >= stream.heartbeat_s + self._suspect_s / 3 - CHECK_S / 2:
                self.ping(stream)
        if self._has_changed_loads or any(each.has_demand for each in self.pools.values()):
            for name in self.pools:
                self._on_slots_changed(name, *self.streams)
            self._has_changed_loads = False

    # Methods that attempts call

    def has_lease(self, held: Held) -> bool:
        """Return whether an attempt is still current and within its lease."""
        return held.is_current and self._clock.monotonic() < max(held.confirmed_s, held.received_s) + self._lease_s

    def is_confirmed(self, held: Held) -> bool:
        """Return whether an attempt may start a step without asking its owner first."""
        return held.is_current and self._clock.monotonic() < held.confirmed_s + self._suspect_s

    def exclusive_s(self, held: Held) -> tuple[float, float]:
        """Return the times between which no other holder of a resident's lease uses the network.

        ../../residents/README.md explains why.
        """
        delay_s = 0 if held.assignment.is_released else LEASE_MARGIN * self._suspect_s
        return held.received_s + delay_s, held.confirmed_s + self._suspect_s

    def write(self, held: Held, write: AttemptWrite) -> int:
        """Send a write, and return its number. One with a result gives up the slot."""
        write.number = held.writes = held.writes + 1
        message = AttemptMessage(attempt_id=held.id, write=write)
        held.unacked.append((message, size_bytes := _send(held.stream, message), self._clock.monotonic()))
        held.unacked_bytes += size_bytes
        if write.HasField("result"):
            held.last_write, held.requests = write.number, {}
            self.set_has_slot(held, False)
        return held.writes

    def request(self, held: Held, request: AttemptRequest) -> None:
        """Send a request, which has a new number, or withdraw the one with its number."""
        _send(held.stream, message := AttemptMessage(attempt_id=held.id, request=request))
        if request.is_withdrawn:
            held.requests.pop(request.number, None)
        else:
            held.requests[request.number] = message

    def report(self, held: Held, report: AttemptReport) -> None:
        """Send what an attempt is doing."""
        held.report = AttemptMessage(attempt_id=held.id, report=report)
        _send(held.stream, held.report)


def _send(stream: Stream | None, message: AttemptMessage) -> int:
    size_bytes = message.ByteSize()
    if stream:
        stream.messages.append((message, size_bytes))
        (stream.wake_lazily if message.write.is_lazy else stream.wake)()
    return size_bytes


def _confirm(held: Held, sent_s: float) -> None:
    if sent_s > held.confirmed_s:
        held.confirmed_s = sent_s
        held.listener.on_confirmed()
