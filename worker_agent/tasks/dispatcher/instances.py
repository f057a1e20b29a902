"""An instance as one dispatcher sees it: its stream, what it offers, and the attempts that it holds. No I/O.

Invariant: what is queued here is sent in order, on the current stream or not at all. After a reconnection, the owners
reclaim their attempts and the instance sends its offers again.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field

from msgspec import Struct

from coordinator.api.v1.dispatch_pb2 import (
    AttemptReport,
    Confirmation,
    CreditRequest,
    DispatcherFrame,
    InstanceStatus,
    OwnerMessage,
    PoolDemand,
    PoolLoad,
)
from coordinator.api.v1.task_pb2 import Task
from coordinator.fleet.tasks.model import BATCH_BYTES
from worker_agent.tasks.dispatcher.credit import Credit, Credits
from worker_agent.tasks.dispatcher.entries import QueueEntry

NO_REPORT = AttemptReport()
VERSION_CHARS_MAX = 16
"""The length to which an app version is truncated, because an instance supplies it and every attempt stores it."""


class _Queued(Struct, frozen=True):
    message: OwnerMessage
    size_bytes: int


class AttachedInstance:
    """An instance that is connected or still holds attempts."""

    def __init__(self, instance_id: str) -> None:
        self.id = instance_id
        self.incarnation = ""
        self.address = ""
        """The address at which the instance's current process has accepted a test connection, or "" if it has not."""
        self.is_stateless = False
        self.wake: Callable[[], None] | None = None
        """Called when there is something to send. None while it is disconnected."""
        self.heard_at_s = -math.inf
        self.heard_sent_s = 0.0
        """The `sent_s` of the instance's last frame, on the instance's clock."""
        self.claimed_s = math.inf
        """The lowest `heard_sent_s` at which a queued assignment was claimed. Frames report no later time in `heard_s`,
        because this worker may have been paused since the claim, and lost the shard."""
        self.is_silent = False
        """Whether it is connected but silent, while an attempt's heartbeat is overdue or the leader suspects it."""
        self.claims: dict[int, Claim] = {}
        """The attempts that the instance holds for this dispatcher, by attempt id."""
        self.has_listed_attempts = False
        """Whether the instance's last heartbeat listed an attempt in `claims`, so that an owner will confirm it."""
        self.unsent_bytes = 0
        self._messages: deque[_Queued] = deque()
        self._confirmations: list[Confirmation] = []
        self._demands: dict[str, PoolDemand] = {}
        self._credit_requests: list[CreditRequest] = []

    def set_stream(self, wake: Callable[[], None] | None) -> None:
        """Start or end a stream. What the previous one has not sent is lost."""
        if self.wake:  # The old stream's writer must notice that it has been replaced.
            self.wake()
        self.wake = wake
        self.is_silent = False
        self.unsent_bytes = 0
        self._messages = deque()
        self._confirmations = []
        self._demands = {}
        self._credit_requests = []

    def send(self, message: OwnerMessage) -> None:
        """Queue a message, unless the instance is disconnected."""
        if self.wake:
            size_bytes = message.ByteSize()
            self._messages.append(_Queued(message, size_bytes))
            self.unsent_bytes += size_bytes
            self.wake()

    def confirm(self, confirmation: Confirmation) -> None:
        """Queue an answer to a heartbeat."""
        if not self.wake:
            return
        # The worker's own answer shares a frame with an owner's. If the shards are stalled, it goes with the next one.
        can_wait = self.has_listed_attempts and not confirmation.attempt_ids and not self._confirmations
        self._confirmations.append(confirmation)
        self.unsent_bytes += confirmation.ByteSize()
        if not can_wait:
            self.wake()

    def announce(self, demand: PoolDemand) -> None:
        """Queue a pool's demand, in place of any that is still unsent."""
        if self.wake:
            self._demands[demand.pool] = demand
            self.wake()

    def renew(self, demand: PoolDemand) -> None:
        """Queue a renewed demand, to be sent with the next heartbeat reply if the instance sends heartbeats.

        It is sent at once if the instance holds no attempts, or if the pool's previous demand is still unsent.
        """
        sends_heartbeats = bool(self.claims)
        if self.wake and sends_heartbeats and demand.pool not in self._demands:
            self._demands[demand.pool] = demand
        else:
            self.announce(demand)

    def request_credit(self, request: CreditRequest) -> None:
        """Queue a request that the instance grant credit for more task starts; see credit.py."""
        if self.wake:
            self._credit_requests.append(request)
            self.wake()

    def take_frame(self) -> DispatcherFrame | None:
        """Return the next frame to send, if there is anything."""
        if not (self._messages or self._confirmations or self._demands or self._credit_requests):
            return None
        frame = DispatcherFrame(heard_s=min(self.heard_sent_s, self.claimed_s), confirmations=self._confirmations)
        self.unsent_bytes -= sum(each.ByteSize() for each in self._confirmations)
        self._confirmations = []
        if self._credit_requests:
            frame.credit_requests.extend(self._credit_requests)
            self._credit_requests = []
        frame_bytes = 0
        while self._messages and frame_bytes < BATCH_BYTES:
            queued = self._messages.popleft()
            frame.messages.append(queued.message)
            frame_bytes += queued.size_bytes
        self.unsent_bytes -= frame_bytes
        if not self._messages:
            self.claimed_s = math.inf
            # Send the demands last, because they no longer count the assignments that are queued before them.
            if self._demands:
                frame.demands.extend(self._demands.values())
                self._demands = {}
        return frame


@dataclass(slots=True, eq=False)
class Offer:
    """One connected instance in one pool: its handlers, status and load, and what this dispatcher has sent to it."""

    instance: AttachedInstance
    names: frozenset[str]
    """The names of the handlers that the instance runs in this pool."""
    status: InstanceStatus
    load: PoolLoad = field(default_factory=PoolLoad)
    assignments: int = 0
    """The number of assignments sent on this stream."""
    unsent: dict[Claim, float] = field(default_factory=dict)
    """The claims whose assignments wait for their write to be durable, each with its start time."""
    demand: PoolDemand = field(default_factory=PoolDemand)
    """The demand that was last announced to the instance."""
    reserved_slots: int = 0
    """The instance's share of the slots that the pool reserves for P0."""
    credits: Credits = field(default_factory=Credits)
    late_credits: set[Credit] = field(default_factory=set)
    """The members of `credits` that have been exhausted for `pacing.BEHIND_S`, so that the pacer skips the instance."""
    watchers: list[dict[Offer, None]] = field(default_factory=list, repr=False)
    """The sets of changed offers that `Routing` and each `Tally` keep. `note_change` adds this offer to all of them."""

    def note_change(self) -> None:
        """Invalidate what is cached about the instance. Call it when its load, assignments or credit change."""
        for changed in self.watchers:
            changed[self] = None

    def add_unsent(self, claim: Claim) -> None:
        """Count a claim whose write is not durable yet."""
        self.unsent[claim] = claim.heard_at_s
        self.note_change()

    def remove_unsent(self, claim: Claim) -> None:
        """Stop counting a claim as unsent, if it still is."""
        self.unsent.pop(claim, None)
        self.note_change()

    def count_assignment(self) -> None:
        """Count an assignment that is being sent."""
        self.assignments += 1
        self.note_change()

    @property
    def on_their_way(self) -> int:
        """The number of assignments that are unsent or in transit, and so are not counted in `load` yet."""
        return len(self.unsent) + max(0, self.assignments - self.load.assignments)

    def has_unused_allotment(self) -> bool:
        """Return whether the instance keeps a slot for this dispatcher, for which no task has been claimed."""
        return self.load.allotted > 0 and self.load.allotted > self.on_their_way

    def free_slots(self, *, is_urgent: bool, is_additional: bool = False) -> int:
        """Return how many more tasks the instance would probably accept.

        Only P0 tasks (`is_urgent`) may use reserved slots. A task whose user already holds a slot (`is_additional`) may
        not use the slots that are kept for users who have nothing running.
        """
        reported = self.load.free if is_urgent else self.load.unreserved
        if is_additional:
            reported -= self.load.kept
        return reported - self.on_their_way


class Claim:
    """The dispatcher's view of a task's current attempt, which occupies a slot on an instance."""

    def __init__(
        self, attempt_id: int, entry: QueueEntry, task: Task, instance: AttachedInstance, now_s: float
    ) -> None:
        self.id = attempt_id
        self.entry = entry
        self.task = task
        self.instance = instance
        self.heard_at_s = now_s
        """When the instance last showed that it still holds the attempt."""
        self.first_output_ms: int | None = None
        """How long this attempt took to its first output, without the waits that it asked for."""
        self.report = NO_REPORT
        self.is_additional = False
        """Whether its user held another slot when it was claimed."""

    @property
    def is_waiting(self) -> bool:
        """Whether its handler is idle, or waits for a provider."""
        return bool(self.report.idle_since_unix_ms or self.report.provider_fault)

    def idle_ms(self, now_ms: int) -> int:
        """Return for how long it has waited for a time, a signal or a child."""
        idle_ms = self.report.idle_ms
        if self.report.idle_since_unix_ms:
            idle_ms += now_ms - self.report.idle_since_unix_ms
        # The report is on the instance's clock, so keep it within the attempt's duration.
        duration_ms = now_ms - self.task.attempts[-1].started_unix_ms
        return max(0, min(idle_ms, duration_ms))
