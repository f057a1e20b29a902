"""Send *outbox messages*, the requests from one task to another. No I/O. operations/inbox.py applies them.

A message submits a child, sends a signal, cancels a task, asks for an outcome (`watch`) or announces one (`wake`).

A message for the sender's own tenant is applied in the same write. Any other is stored as an outbox row, and is resent
until it is answered. Applying a message twice changes nothing. Each destination (a key hash) has its own job that sends
its messages in order, so a destination that is down delays no other.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from coordinator.api.v1.dispatch_pb2 import AttemptReply, OutboxMessage
from coordinator.api.v1.task_pb2 import TaskSubmission
from coordinator.fleet.tasks import model
from worker_agent.tasks.owner.context import OwnerContext
from worker_agent.tasks.owner.requests import SendOutbox
from worker_agent.tasks.owner.store import sequences
from worker_agent.tasks.owner.store.rows import AFTER_HEX, OUTBOX
from worker_agent.tasks.owner.store.sequences import Sequences
from worker_agent.tasks.owner.store.tenant import Tenant
from worker_agent.tasks.owner.subscribers import Subscribers

PAGE_MESSAGES = 16
OnReply = Callable[[AttemptReply], None]


def addressee(message: OutboxMessage) -> str:
    """Return the id of the task that a message is for."""
    return message.submission.id or message.signal.id or message.cancel or message.watch or message.wake


class OutboxKey(NamedTuple):
    """The key of an outbox row."""

    key_hash: int
    sequence: int

    @classmethod
    def parse(cls, key: str) -> OutboxKey:
        """Read a stored key."""
        key_hash, sequence = key.removeprefix(OUTBOX).split("/")
        return cls(int(key_hash, 16), int(sequence, 16))

    def encode(self) -> str:
        """Return the key to store."""
        return f"{_prefix_of(self.key_hash)}{self.sequence:014x}"


@dataclass(eq=False)
class Destination:
    """A key hash that a `SendOutbox` job is sending one tenant's messages to."""

    on_reply: dict[str, OnReply] = field(default_factory=dict)
    """By the row key of an outbox message, the callback that receives its reply."""


class Outbox:
    """The undelivered messages of one shard."""

    apply_here: Callable[[OutboxMessage], AttemptReply]
    """Applies a message for the sender's own tenant. `Owner` sets it, because applying a message can post others."""

    def __init__(self, context: OwnerContext, *, sequences: Sequences, subscribers: Subscribers) -> None:
        self._context = context
        self._sequences = sequences
        self._subscribers = subscribers
        self.destinations: dict[Tenant, dict[int, Destination]] = {}
        """By tenant and key hash. A tenant is here only while it is sending."""
        self._unborn: dict[Tenant, dict[str, set[str]]] = {}
        """By tenant and parent task id, the row keys of the undelivered messages that submit its committed children."""

    def post(self, tenant: Tenant, message: OutboxMessage, on_reply: OnReply | None = None) -> None:
        """Send a message. `on_reply` is not called if the owner changes first. Raises TaskNotFound for a bad id."""
        key_hash = model.task_hash(addressee(message))
        if key_hash == tenant.hash:
            reply = self.apply_here(message)
            if on_reply:
                on_reply(reply)
            return
        key = OutboxKey(key_hash, self._sequences.next(self._context.clock.wall_ms())).encode()
        tenant.put(key, message.SerializeToString())
        destination = self._start_sending(tenant, key_hash)
        if on_reply:
            destination.on_reply[key] = on_reply
        elif message.HasField("submission"):
            by_sender = self._unborn.setdefault(tenant, {})
            by_sender.setdefault(message.sender_id, set()).add(key)

    def has_unborn_children(self, tenant: Tenant, task_id: str) -> bool:
        """Return whether a task has committed children whose submissions are not delivered yet.

        Until they are, readers must not see the task's end, because its result may name a child that does not exist.
        """
        return task_id in self._unborn.get(tenant, ())

    def load(self, tenant: Tenant) -> None:
        """Start sending the messages that an earlier owner has left."""
        after = ""
        while first := tenant.scan(OUTBOX, after, 1):
            key_hash = OutboxKey.parse(first[0].key).key_hash
            self._start_sending(tenant, key_hash)
            prefix = _prefix_of(key_hash)
            after = prefix + AFTER_HEX
            (last,) = tenant.scan_back(prefix, after, 1)
            self._sequences.note(OutboxKey.parse(last.key).sequence)  # Later messages must sort after these.

    def forget(self, tenant: Tenant) -> None:
        """Stop sending a tenant's messages."""
        self.destinations.pop(tenant, None)
        self._unborn.pop(tenant, None)

    def _start_sending(self, tenant: Tenant, key_hash: int) -> Destination:
        destinations = self.destinations.setdefault(tenant, {})
        if key_hash not in destinations:
            destinations[key_hash] = Destination()
            self._context.jobs.append(SendOutbox(tenant, key_hash))
        return destinations[key_hash]

    # For the job that sends to one destination

    def destination(self, tenant: Tenant, key_hash: int) -> Destination | None:
        """Return the state of the job that sends a tenant's messages to a key hash, or None if no job should run."""
        return self.destinations.get(tenant, {}).get(key_hash)

    def next_page(self, tenant: Tenant, key_hash: int) -> dict[str, OutboxMessage]:
        """Return the oldest messages for a destination by key, which may be sent once they are durable.

        If there are none, the job must stop. The next message starts another.
        """
        rows = [] if tenant.generation.is_erasing else tenant.scan(_prefix_of(key_hash), limit=PAGE_MESSAGES)
        if not rows:
            self._stop_sending(tenant, key_hash)
            return {}
        page = {}
        for stored in next(model.batches(rows, lambda each: len(each.value))):
            message = OutboxMessage.FromString(stored.value)
            if message.submission.delay_s:
                posted_ms = OutboxKey.parse(stored.key).sequence // sequences.PER_MS
                _shorten_delay(message.submission, max(0, self._context.clock.wall_ms() - posted_ms) / 1000)
            page[stored.key] = message
        return page

    def _stop_sending(self, tenant: Tenant, key_hash: int) -> None:
        destinations = self.destinations.get(tenant, {})
        destinations.pop(key_hash, None)
        if not destinations:
            self.destinations.pop(tenant, None)

    def on_delivered(self, tenant: Tenant, key_hash: int, replies: dict[str, AttemptReply]) -> None:
        """Delete messages that have been answered, and pass the replies on. `replies` is by the messages' keys."""
        if not tenant.generation.is_erasing:  # Otherwise the rows are being deleted, and nobody waits.
            destination = self.destination(tenant, key_hash)
            for key, reply in replies.items():
                tenant.put(key, None)
                if destination and key in destination.on_reply:
                    on_reply = destination.on_reply.pop(key)
                    on_reply(reply)
        self._release_senders(tenant, list(replies))

    def on_unreachable(self, tenant: Tenant) -> None:
        """Stop hiding the results of a tenant's tasks that have undelivered children, because a delivery has failed."""
        self._release_senders(tenant, [key for keys in self._unborn.get(tenant, {}).values() for key in keys])

    def _release_senders(self, tenant: Tenant, keys: Sequence[str]) -> None:
        by_sender = self._unborn.get(tenant, {})
        for task_id, undelivered in list(by_sender.items()):
            undelivered.difference_update(keys)
            if not undelivered:
                del by_sender[task_id]
                self._subscribers.notify(tenant, task_id)
        if not by_sender:
            self._unborn.pop(tenant, None)


def _prefix_of(key_hash: int) -> str:
    return f"{OUTBOX}{key_hash:016x}/"


def _shorten_delay(child: TaskSubmission, elapsed_s: float) -> None:
    """Make a child's delay and deadline count from its parent's commit, and not from the delivery."""
    child.delay_s = max(0, child.delay_s - elapsed_s)
    if child.deadline_s:  # A deadline that does not exceed the delay would be refused.
        child.deadline_s = max(child.deadline_s - elapsed_s, child.delay_s + 0.001)
