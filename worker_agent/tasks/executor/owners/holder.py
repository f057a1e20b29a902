"""The instance's side of the protocols in dispatch.proto: its streams, its slots and its attempts. No I/O.

Invariant: an attempt's writes are kept, in order, until an owner has acknowledged them. Whichever owner reclaims the
attempt thus gets all that it lacks.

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
from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Iterable
from functools import partial
from random import Random
from typing import Protocol

from msgspec import Struct

from coordinator.api.v1.dispatch_pb2 import (
    AttemptMessage,
    AttemptNotice,
    AttemptReply,
    AttemptReport,
    AttemptRequest,
    AttemptWrite,
    CreditRequest,
    DispatcherFrame,
    InstanceFrame,
    OwnerMessage,
    PoolLoad,
    PoolOffer,
    TaskAssignment,
)
from coordinator.common.model import Clock
from coordinator.common.model.clock import LEASE_MARGIN
from coordinator.fleet.tasks.model import BATCH_BYTES, BATCH_TASKS_MAX
from worker_agent.tasks.executor.owners.load_news import Urgency, urgency_of
from worker_agent.tasks.executor.owners.slots import EXTRA_P0_SLOTS, Slots

CHECK_S = 0.25
"""The interval between calls of `Holder.check`, which expires leases and sends heartbeats and load updates."""
REVOKED_IDS_KEPT = 10_000
"""How many revoked attempts are remembered. That is many times what an instance runs at once."""


class Listener(Protocol):
    """Receives the owner's messages for one attempt."""

    def on_ack(self, number: int) -> None:
        """Handle the owner's ack that the writes up to `number` are durable."""

    def on_reply(self, reply: AttemptReply) -> None:
        """Handle the reply to a request."""

    def on_notice(self, notice: AttemptNotice) -> None:
        """Handle a notice from the owner, such as a signal or a cancellation."""

    def on_confirmed(self) -> None:
        """Handle the owner's confirmation that the attempt is still current, which has advanced `Held.confirmed_s`."""

    def on_revoked(self, reason: str) -> None:
        """Stop the handler, and then give up the slot. Nothing more is sent or received."""


class Outgoing(Struct, frozen=True):
    """A message that waits for the next frame."""

    message: AttemptMessage
    size_bytes: int


class UnackedWrite(Struct, frozen=True):
    """A write that the owner has not acknowledged yet."""

    message: AttemptMessage
    size_bytes: int
    sent_s: float


class Stream:
    """One connection to a shard worker. `wake` is called whenever `Holder.take_frame` has something."""

    def __init__(self, wake: Callable[[], None]) -> None:
        self.wake = wake
        self.wake_lazily = wake
        """The callback used instead of `wake` for writes that nothing waits for. It may delay the frame."""
        self.held: dict[int, Held] = {}
        """The attempts whose messages are sent on this stream, by attempt id."""
        self.messages: deque[Outgoing] = deque()
        self.assignments = Counter[str]()
        """The number of assignments received on this stream, by pool.

        Each `PoolLoad` carries it, so that the dispatcher knows which of its assignments the load includes.
        """
        self.due_offers: set[str] = set()
        self.due_loads: set[str] = set()
        """The pools whose offer or load may have changed since the last frame."""
        self.due_credits: list[CreditRequest] = []
        """The dispatcher's requests for credit (permission to start more attempts) that the next frame grants."""
        self.sent_loads: dict[str, PoolLoad] = {}
        self.outdated_since_s: dict[str, float] = {}
        """By pool, the monotonic time at which the last `PoolLoad` sent on this stream was found to be stale.

        The current loads of these pools are added to the next frame with messages, credits or a heartbeat.
        """
        self.is_heartbeat_due = False
        self.heartbeat_s = -math.inf
        """When the last heartbeat was sent."""
        self.answered_s = -math.inf
        """When the last answered heartbeat was sent."""
        self.unanswered_s = 0.0
        """For how long heartbeats have been sent without any answer, apart from the stalls of this process."""


class Held:
    """The protocol state of an attempt on this instance: its stream, lease, and unanswered writes and requests."""

    listener: Listener
    """Set for as long as `is_current`."""

    def __init__(self, attempt_id: int, assignment: TaskAssignment, confirmed_s: float, now_s: float) -> None:
        self.id = attempt_id
        self.assignment = assignment
        self.stream: Stream | None = None
        self.confirmed_s = confirmed_s
        self.received_s = now_s
        self.writes = 0
        """How many writes it has made, which is also the number of the latest."""
        self.unacked: deque[UnackedWrite] = deque()
        self.unacked_bytes = 0
        self.requests: dict[int, AttemptMessage] = {}
        """The unanswered requests, by number."""
        self.report: AttemptMessage | None = None
        self.has_slot = True
        self.is_current = True
        """False once its result is durable or it has been revoked."""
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
        """The open streams to shard workers. The dict is an ordered set, so that simulations are repeatable."""
        self.pools: dict[str, Slots[Stream]] = {}
        self.on_credit_request: Callable[[CreditRequest, Callable[[], None]], None] = lambda _, answer: answer()
        """The callback for a dispatcher's request to start more attempts. Its second argument grants the request."""
        self._offers: dict[str, PoolOffer] = {}
        self._clock = clock
        self._rng = rng
        self._lease_s = lease_s
        self._suspect_s = min(suspect_s, lease_s)
        self._start = start
        self._revoked_ids: OrderedDict[int, None] = OrderedDict()
        """The latest attempts that ended here without a result. An owner that has stalled may still reclaim them."""
        self._has_changed_loads = False
        """Whether some dispatcher may not know the current loads."""
        self._denied_s = -math.inf
        """When it last told an owner that it does not hold an attempt. That attempt's assignment may still arrive, so
        an assignment that was claimed before this time starts unconfirmed."""

    @property
    def is_busy(self) -> bool:
        """Whether `check` may have anything to do."""
        return bool(self.held) or self._has_changed_loads or self._has_demand()

    def check(self) -> None:
        """End the attempts whose leases have run out, and send the heartbeats and loads that are due."""
        now_s = self._clock.monotonic()
        expired = [held for held in self.held.values() if not self.has_lease(held)]
        for held in expired:
            self._revoke(held, "the lease expired: the task's owner did not answer")

        # Three heartbeats fit into `suspect_s`. Each is sent at the check that is nearest to its time.
        interval_s = self._suspect_s / 3 - CHECK_S / 2
        has_strays = bool(self._strays(now_s))
        for stream in self.streams:
            if (stream.held or has_strays) and now_s >= stream.heartbeat_s + interval_s:
                self.ping(stream)

        if self._has_changed_loads or self._has_demand():  # A demand may have expired.
            for pool in self.pools:
                self._on_slots_changed(pool)
                self._spread_load(pool, now_s)
            self._has_changed_loads = any(stream.outdated_since_s for stream in self.streams)

    def _spread_load(self, pool: str, now_s: float) -> None:
        """Send a pool's load to the dispatchers that need it. See load_news.py."""
        in_turn = []
        for stream in self.streams:
            load = self._load(stream, pool)
            sent = stream.sent_loads.get(pool)
            if load == sent:
                stream.outdated_since_s.pop(pool, None)
                continue
            if sent is None:
                _send_load(stream, pool)
                continue
            since_s = stream.outdated_since_s.setdefault(pool, now_s)
            urgency = urgency_of(load, sent=sent, slots=self.pools[pool].slots, outdated_s=now_s - since_s)
            if urgency is Urgency.NOW:
                _send_load(stream, pool)
            elif urgency is Urgency.IN_TURN:
                in_turn.append(stream)
        if in_turn:
            _send_load(min(in_turn, key=lambda each: each.outdated_since_s[pool]), pool)

    # Slots

    def offer(self, offer: PoolOffer, slots: int, spare: int | None = None) -> None:
        """Set the task names and status that a pool advertises to dispatchers, and its current number of slots.

        `spare` is how many more tasks the instance's quotas allow, or None if they set no limit.
        """
        pool = self.pools.setdefault(offer.pool, Slots(self._rng))
        if offer != self._offers.get(offer.pool):
            self._offers[offer.pool] = offer
            for stream in self.streams:
                stream.due_offers.add(offer.pool)
                stream.wake()
        pool.extra_for_p0 = EXTRA_P0_SLOTS if offer.status.is_elastic and slots else 0
        if slots != pool.slots or spare != pool.spare:
            has_grown = slots > pool.slots
            pool.slots = slots
            pool.spare = spare
            self._on_slots_changed(offer.pool, tell=self.streams if has_grown else ())

    def set_has_slot(self, held: Held, has_slot: bool) -> None:
        """Free an attempt's slot, during a wait or at its end, or occupy one again."""
        if has_slot != held.has_slot:
            held.has_slot = has_slot
            pool = held.assignment.pool
            self.pools[pool].occupy(held.assignment, 1 if has_slot else -1)
            self._on_slots_changed(pool, tell=[held.stream] if held.stream else ())

    def _on_slots_changed(self, pool: str, tell: Iterable[Stream] = ()) -> None:
        """Allot a pool's free slots to waiting dispatchers, and send them its load.

        The streams in `tell` also get the load at once. All others get it later.
        """
        self._has_changed_loads = True
        winners = self.pools[pool].allot(self._clock.monotonic())
        for stream in (*tell, *winners):
            _send_load(stream, pool)

    def _has_demand(self) -> bool:
        return any(pool.has_demand for pool in self.pools.values())

    # Streams

    def connect(self, wake: Callable[[], None]) -> Stream:
        """Start a stream. The caller adds the hello to its first frame."""
        stream = Stream(wake)
        self.streams[stream] = None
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
        stream.wake()

    # Frames to a shard worker

    def take_frame(self, stream: Stream) -> InstanceFrame | None:
        """Return the next frame to send, if there is anything."""
        frame = InstanceFrame()
        now_s = self._clock.monotonic()
        size_bytes = 0
        while stream.messages and size_bytes < BATCH_BYTES and len(frame.messages) < BATCH_TASKS_MAX:
            outgoing = stream.messages.popleft()
            frame.messages.append(outgoing.message)
            size_bytes += outgoing.size_bytes
        while stream.due_offers:
            frame.offers.append(self._offers[stream.due_offers.pop()])
        while stream.due_credits:
            frame.credits.append(stream.due_credits.pop())
        if stream.outdated_since_s and (size_bytes or stream.is_heartbeat_due or frame.credits):
            stream.due_loads.update(stream.outdated_since_s)
        while stream.due_loads:
            load = self._load(stream, stream.due_loads.pop())
            stream.outdated_since_s.pop(load.pool, None)
            if load != stream.sent_loads.get(load.pool):
                stream.sent_loads[load.pool] = load
                frame.loads.append(load)
        if stream.is_heartbeat_due:
            self._add_heartbeat(frame, stream, now_s)
        if not size_bytes and not frame.ByteSize():
            return None
        frame.sent_s = now_s
        return frame

    def _load(self, stream: Stream, name: str) -> PoolLoad:
        pool = self.pools[name]
        free = pool.free_for(stream)
        allotment = pool.allotment_of(stream)
        return PoolLoad(
            pool=name,
            free=free.total,
            unreserved=free.unreserved,
            busy=pool.busy,
            assignments=stream.assignments[name],
            kept=free.unreserved - free.additional,
            allotted=allotment.slots,
            allotted_priority=allotment.priority,
        )

    def _add_heartbeat(self, frame: InstanceFrame, stream: Stream, now_s: float) -> None:
        if stream.answered_s < stream.heartbeat_s:
            # A longer gap is a stall of this process, and the answer may be waiting to be read.
            stream.unanswered_s += min(now_s - stream.heartbeat_s, self._suspect_s / 3 + CHECK_S)
        stream.is_heartbeat_due = False
        stream.heartbeat_s = now_s
        frame.is_heartbeat = True
        frame.held.extend(stream.held)
        for stray in self._strays(now_s):
            frame.strays[stray.id] = stray.assignment.task_id

    def _strays(self, now_s: float) -> list[Held]:
        since_s = now_s - self._suspect_s
        return [
            held for held in self.held.values() if not held.stream or max(held.confirmed_s, held.received_s) < since_s
        ]

    # Frames from a shard worker

    def on_frame(self, stream: Stream, frame: DispatcherFrame) -> None:
        """Apply a frame from a shard worker."""
        now_s = self._clock.monotonic()
        for message in frame.messages:
            kind = message.WhichOneof("kind")
            held = self.held.get(message.attempt_id)
            if held is None:
                if kind == "assignment":
                    self._on_assignment(stream, message, heard_s=frame.heard_s, now_s=now_s)
                elif kind == "reclaim":
                    self._denied_s = now_s
                    denial = AttemptMessage(attempt_id=message.attempt_id, is_unknown=True)
                    denial.was_accepted = message.attempt_id in self._revoked_ids
                    _send(stream, denial)
            # A new owner sends these two on a stream to which the attempt is not bound.
            elif kind == "revocation":
                self._revoke(held, message.revocation)
            elif kind == "reclaim":
                self._on_reclaim(stream, held, stored_writes=message.reclaim)
            elif held.stream is stream:  # Otherwise it is from a former owner.
                self._on_answer(held, kind, message)

        for confirmation in frame.confirmations:
            stream.answered_s = max(stream.answered_s, confirmation.sent_s)
            stream.unanswered_s = 0.0
            for attempt_id in confirmation.attempt_ids:
                if attempt_id in stream.held:
                    _confirm(stream.held[attempt_id], confirmation.sent_s)

        for demand in frame.demands:
            if demand.pool in self.pools:
                self.pools[demand.pool].set_demand(stream, demand, now_s)
                self._on_slots_changed(demand.pool, tell=[stream])

        for request in frame.credit_requests:
            self.on_credit_request(request, partial(_give_credit, stream, request))

    def _on_assignment(self, stream: Stream, message: OwnerMessage, *, heard_s: float, now_s: float) -> None:
        """Start an assigned attempt, or decline it if there is no slot.

        When the owner claimed the attempt, it had received all frames that this instance sent up to `heard_s`.
        """
        assignment = message.assignment
        stream.assignments[assignment.pool] += 1
        slots = self.pools[assignment.pool]
        if not slots.accept(stream, assignment):
            _send(stream, AttemptMessage(attempt_id=message.attempt_id, is_declined=True))
            self._on_slots_changed(assignment.pool, tell=[stream])
            return

        confirmed_s = heard_s if heard_s > self._denied_s else -math.inf
        held = Held(message.attempt_id, assignment, confirmed_s=confirmed_s, now_s=now_s)
        self.held[held.id] = held
        stream.held[held.id] = held
        held.listener = self._start(held)
        held.stream = stream
        # The first step needs a recent confirmation. Ask now, so that it arrives while the handler starts.
        if confirmed_s < now_s - self._suspect_s / 2:
            self.ping(stream)
        # The dispatcher has counted this slot itself, so its load can wait for the next frame.
        stream.due_loads.add(assignment.pool)
        self._on_slots_changed(assignment.pool)
        if slots.busy >= slots.slots:
            self._warn_of_full_pool(assignment.pool, filled_by=stream)

    def _warn_of_full_pool(self, pool: str, *, filled_by: Stream) -> None:
        """Send a full pool's load at once to the dispatchers that were last told that it has free slots.

        Otherwise they might assign tasks before the next `check`, only to have them declined.
        """
        is_full_for_p0 = not self.pools[pool].free_for(None).total
        for stream in self.streams:
            sent = stream.sent_loads.get(pool)
            if stream is not filled_by and sent is not None and (sent.free if is_full_for_p0 else sent.unreserved):
                _send_load(stream, pool)

    def _on_reclaim(self, stream: Stream, held: Held, *, stored_writes: int) -> None:
        """Bind an attempt to a new owner's stream, and send it all that is unanswered."""
        acked_writes = held.writes - len(held.unacked)
        if stored_writes < acked_writes:
            # The owner lacks writes that cannot be sent again. Either its shard was recovered from an older copy, and
            # it must end the attempt, or it has been replaced, and can change nothing.
            _send(stream, AttemptMessage(attempt_id=held.id, is_unknown=True, was_accepted=True))
            return
        self._on_ack(held, stored_writes)
        if not held.is_current:  # The owner already has its result.
            return

        if held.stream:
            del held.stream.held[held.id]
        held.stream = stream
        stream.held[held.id] = held
        if held.report:
            _send(stream, held.report)
        for write in held.unacked:
            _send(stream, write.message)
        for request in held.requests.values():
            _send(stream, request)
        self.ping(stream)

    def _on_answer(self, held: Held, kind: str | None, message: OwnerMessage) -> None:
        if kind == "ack":
            self._on_ack(held, message.ack)
        elif kind == "notice":
            held.listener.on_notice(message.notice)
        elif kind == "reply" and message.reply.number in held.requests:  # Otherwise it was withdrawn or answered.
            del held.requests[message.reply.number]
            held.listener.on_reply(message.reply)

    def _on_ack(self, held: Held, number: int) -> None:
        sent_s = -math.inf
        while held.unacked and held.unacked[0].message.write.number <= number:
            write = held.unacked.popleft()
            held.unacked_bytes -= write.size_bytes
            sent_s = write.sent_s
        _confirm(held, sent_s)
        listener = held.listener
        if held.last_write and number >= held.last_write:
            self._forget(held)
        listener.on_ack(number)

    def _revoke(self, held: Held, reason: str) -> None:
        listener = held.listener
        self._forget(held)
        self._revoked_ids[held.id] = None
        if len(self._revoked_ids) > REVOKED_IDS_KEPT:
            self._revoked_ids.popitem(last=False)
        listener.on_revoked(reason)

    def _forget(self, held: Held) -> None:
        del self.held[held.id]
        if held.stream:
            del held.stream.held[held.id]
        held.stream = None
        held.is_current = False
        del held.listener  # It refers back to `held`.

    # Methods that attempts call

    def has_lease(self, held: Held) -> bool:
        """Return whether an attempt is still current and within its lease."""
        return held.is_current and self._clock.monotonic() < max(held.confirmed_s, held.received_s) + self._lease_s

    def is_confirmed(self, held: Held) -> bool:
        """Return whether an attempt may start a step without asking its owner first."""
        return held.is_current and self._clock.monotonic() < held.confirmed_s + self._suspect_s

    def exclusive_s(self, held: Held) -> tuple[float, float]:
        """Return the times between which no other holder of a resident's lease uses the network.

        ../../../residents/README.md explains why.
        """
        delay_s = 0 if held.assignment.is_released else LEASE_MARGIN * self._suspect_s
        return held.received_s + delay_s, held.confirmed_s + self._suspect_s

    def write(self, held: Held, write: AttemptWrite) -> int:
        """Send a write, and return its number. One with a result gives up the slot."""
        held.writes += 1
        write.number = held.writes
        message = AttemptMessage(attempt_id=held.id, write=write)
        size_bytes = _send(held.stream, message)
        held.unacked.append(UnackedWrite(message, size_bytes, sent_s=self._clock.monotonic()))
        held.unacked_bytes += size_bytes
        if write.HasField("result"):
            held.last_write = write.number
            held.requests = {}  # Nobody waits for their answers any more.
            self.set_has_slot(held, False)
        return held.writes

    def request(self, held: Held, request: AttemptRequest) -> None:
        """Send a request to the owner and keep it until it is answered.

        If `request.is_withdrawn`, cancel the pending request with the same number instead.
        """
        message = AttemptMessage(attempt_id=held.id, request=request)
        _send(held.stream, message)
        if request.is_withdrawn:
            held.requests.pop(request.number, None)
        else:
            held.requests[request.number] = message

    def report(self, held: Held, report: AttemptReport) -> None:
        """Send an attempt's status report to its owner, and keep it to send again if the owner changes."""
        held.report = AttemptMessage(attempt_id=held.id, report=report)
        _send(held.stream, held.report)


def _send(stream: Stream | None, message: AttemptMessage) -> int:
    """Queue a message, and return its size. Without a stream it is dropped, and a reclaim sends it again."""
    size_bytes = message.ByteSize()
    if stream:
        stream.messages.append(Outgoing(message, size_bytes))
        if message.write.is_lazy and not message.write.outputs:  # The handler process has paced its output.
            stream.wake_lazily()
        else:
            stream.wake()
    return size_bytes


def _send_load(stream: Stream, pool: str) -> None:
    stream.due_loads.add(pool)
    stream.wake()


def _give_credit(stream: Stream, request: CreditRequest) -> None:
    stream.due_credits.append(request)
    stream.wake()


def _confirm(held: Held, sent_s: float) -> None:
    if sent_s > held.confirmed_s:
        held.confirmed_s = sent_s
        held.listener.on_confirmed()
