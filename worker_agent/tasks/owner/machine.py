"""Assemble the owner of one shard's tasks from its parts. No I/O. README.md says what each part does.

The parts change memory and add rows to their tenant's batch (see store/tenant.py). A call that raises CoordinatorError
has changed nothing. The caller delays its reply with `Tenant.later`, submits the batches that `end_tick` returns, and
reports each durable one to `Tenant.complete`.

No part knows the `Owner`. Each gets the parts below it as arguments, and `_connect` has the few upward calls.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from typing import cast

from coordinator.api.v1.journal_pb2 import TaskRow
from coordinator.api.v1.task_pb2 import TaskOutput, TaskSignal, TaskSubmission, ThreadCursor
from coordinator.api.v1.user_pb2 import UserGeneration
from coordinator.common.model.scope import Scope
from worker_agent.cluster.storage.interface import Reader
from worker_agent.tasks.dispatcher.entries import QueueEntry
from worker_agent.tasks.owner.attempts.ahead import claim_ahead
from worker_agent.tasks.owner.attempts.awaits import Awaits
from worker_agent.tasks.owner.attempts.children import Children
from worker_agent.tasks.owner.attempts.commits import Commits
from worker_agent.tasks.owner.attempts.histories import Histories
from worker_agent.tasks.owner.attempts.leases import Leases
from worker_agent.tasks.owner.attempts.limits import WriteLimits
from worker_agent.tasks.owner.attempts.permissions import Permissions
from worker_agent.tasks.owner.attempts.receiver import Receiver
from worker_agent.tasks.owner.attempts.requests import Requests
from worker_agent.tasks.owner.attempts.writes import Writes
from worker_agent.tasks.owner.connections import Connections
from worker_agent.tasks.owner.context import OwnerContext
from worker_agent.tasks.owner.loading import Loader
from worker_agent.tasks.owner.operations.acceptance import Acceptance
from worker_agent.tasks.owner.operations.codes import Codes
from worker_agent.tasks.owner.operations.control import Control
from worker_agent.tasks.owner.operations.control_messages import ControlMessages
from worker_agent.tasks.owner.operations.endings import Endings
from worker_agent.tasks.owner.operations.expiry import Expiry
from worker_agent.tasks.owner.operations.inbox import Inbox
from worker_agent.tasks.owner.operations.notices import ChannelNotices
from worker_agent.tasks.owner.operations.propagation import Propagation
from worker_agent.tasks.owner.operations.suspension import Suspension
from worker_agent.tasks.owner.operations.wakeups import Wakeups
from worker_agent.tasks.owner.outbox import Outbox
from worker_agent.tasks.owner.queueing.lines import Lines
from worker_agent.tasks.owner.queueing.messages import Messages
from worker_agent.tasks.owner.queueing.placement import Placement
from worker_agent.tasks.owner.reading.queries import Queries
from worker_agent.tasks.owner.reading.reasons import Reasons
from worker_agent.tasks.owner.reading.task_subscriber import TaskSubscriber
from worker_agent.tasks.owner.reading.thread_subscriber import ThreadSubscriber
from worker_agent.tasks.owner.residents import Residents
from worker_agent.tasks.owner.retention import Retention
from worker_agent.tasks.owner.schedules import Schedules
from worker_agent.tasks.owner.secrets import Secrets
from worker_agent.tasks.owner.store.indexes import Indexes
from worker_agent.tasks.owner.store.live import LiveTask
from worker_agent.tasks.owner.store.sequences import Sequences
from worker_agent.tasks.owner.store.table import TaskTable
from worker_agent.tasks.owner.store.tenant import RowBatch, Shard, Tenant
from worker_agent.tasks.owner.store.tenants import Tenants
from worker_agent.tasks.owner.store.timers import Timers
from worker_agent.tasks.owner.subscribers import Subscriber, Subscribers
from worker_agent.tasks.owner.threads.answers import Answers
from worker_agent.tasks.owner.threads.changes import ThreadChanges
from worker_agent.tasks.owner.threads.deletion import ThreadDeletion
from worker_agent.tasks.owner.threads.reader import ThreadReader
from worker_agent.tasks.owner.threads.refusals import Refusals
from worker_agent.tasks.owner.threads.rewinds import Rewinds
from worker_agent.tasks.owner.threads.summaries import Summaries
from worker_agent.tasks.owner.threads.transcript import Transcripts
from worker_agent.tasks.owner.threads.turns import Turns
from worker_agent.tasks.owner.threads.withdrawals import Withdrawals


class Owner:
    """The tasks of one shard, while this worker is its primary. Run `load` to its end before any other call."""

    def __init__(self, context: OwnerContext, first_hash: int, last_hash: int, reader: Callable[[], Reader]) -> None:
        self.context = context
        self.first_hash = first_hash
        self.last_hash = last_hash
        self.is_closed = False
        self.is_stalled = False
        self._build_store(reader)
        self._build_features()
        self._build_operations()
        self._build_attempts()
        self._connect()

    # The parts, from the bottom up

    def _build_store(self, reader: Callable[[], Reader]) -> None:
        context = self.context
        self.shard = Shard(reader, context)
        self.tenants = Tenants(self.shard, context.dispatcher, context.corrupt)
        self.indexes = Indexes(self.tenants, context.settings, context.cluster_version)
        self.table = TaskTable(tenants=self.tenants, indexes=self.indexes, settings=context.settings, source=self)
        self.timers = Timers(self.tenants)
        self.sequences = Sequences(context.clock.wall_ms())

    def _build_features(self) -> None:
        context = self.context
        self.subscribers = Subscribers()
        self.outbox = Outbox(context, sequences=self.sequences, subscribers=self.subscribers)
        self.secrets = Secrets(context)
        self.connections = Connections(context.clock, self.secrets)
        self.schedules = Schedules(context, tenants=self.tenants, table=self.table, timers=self.timers)
        self.retention = Retention(
            context, tenants=self.tenants, table=self.table, indexes=self.indexes, timers=self.timers
        )
        self.residents = Residents(
            context, tenants=self.tenants, table=self.table, timers=self.timers, sequences=self.sequences
        )
        self.threads = ThreadReader(self.table)
        self.transcripts = Transcripts(
            context, sequences=self.sequences, outbox=self.outbox, subscribers=self.subscribers
        )
        self.summaries = Summaries(context, table=self.table, outbox=self.outbox, transcripts=self.transcripts)
        self.refusals = Refusals(table=self.table, transcripts=self.transcripts)
        self.turns = Turns(
            self.transcripts, summaries=self.summaries, refusals=self.refusals, cluster_version=context.cluster_version
        )
        self.reasons = Reasons(context, tenants=self.tenants, table=self.table, residents=self.residents)
        self.notices = ChannelNotices(
            context, table=self.table, timers=self.timers, transcripts=self.transcripts, reasons=self.reasons
        )
        self.queries = Queries(context, table=self.table, reasons=self.reasons)
        self.lines = Lines()
        self.placement = Placement(
            context,
            table=self.table,
            timers=self.timers,
            sequences=self.sequences,
            lines=self.lines,
            residents=self.residents,
            subscribers=self.subscribers,
        )
        self.messages = Messages(
            context.dispatcher, table=self.table, placement=self.placement, subscribers=self.subscribers
        )

    def _build_operations(self) -> None:
        context = self.context
        self.propagation = Propagation(
            context.clock, table=self.table, timers=self.timers, placement=self.placement, outbox=self.outbox
        )
        self.endings = Endings(
            context,
            table=self.table,
            timers=self.timers,
            sequences=self.sequences,
            placement=self.placement,
            propagation=self.propagation,
            subscribers=self.subscribers,
            outbox=self.outbox,
            turns=self.turns,
            schedules=self.schedules,
            residents=self.residents,
            retention=self.retention,
        )
        self.answers = Answers(self.transcripts)
        self.control = Control(
            context,
            tenants=self.tenants,
            table=self.table,
            placement=self.placement,
            propagation=self.propagation,
            turns=self.turns,
            answers=self.answers,
            schedules=self.schedules,
            residents=self.residents,
            retention=self.retention,
        )
        self.rewinds = Rewinds(
            table=self.table,
            transcripts=self.transcripts,
            cancel=self.control.cancel,
            cluster_version=context.cluster_version,
        )
        self.withdrawals = Withdrawals(table=self.table, transcripts=self.transcripts, cancel=self.control.cancel)
        self.acceptance = Acceptance(
            context,
            tenants=self.tenants,
            table=self.table,
            sequences=self.sequences,
            lines=self.lines,
            placement=self.placement,
            messages=self.messages,
            turns=self.turns,
            rewinds=self.rewinds,
            withdrawals=self.withdrawals,
            codes=Codes(self.table, self.control),
            control_messages=ControlMessages(self.table, self.control),
            notices=self.notices,
        )
        self.inbox = Inbox(
            tenants=self.tenants,
            table=self.table,
            placement=self.placement,
            acceptance=self.acceptance,
            control=self.control,
            queries=self.queries,
        )
        self.expiry = Expiry(
            context.dispatcher, table=self.table, timers=self.timers, placement=self.placement, reasons=self.reasons
        )
        self.suspension = Suspension(
            context.clock,
            table=self.table,
            placement=self.placement,
            schedules=self.schedules,
            subscribers=self.subscribers,
        )
        self.thread_deletion = ThreadDeletion(
            context.clock,
            table=self.table,
            timers=self.timers,
            subscribers=self.subscribers,
            retention=self.retention,
            cancel=self.control.cancel,
        )
        self.wakeups = Wakeups(
            context,
            shard=self.shard,
            table=self.table,
            timers=self.timers,
            placement=self.placement,
            propagation=self.propagation,
            expiry=self.expiry,
            schedules=self.schedules,
            residents=self.residents,
            retention=self.retention,
            thread_deletion=self.thread_deletion,
            notices=self.notices,
        )

    def _build_attempts(self) -> None:
        context = self.context
        permissions = Permissions(context, self.table)
        self.awaits = Awaits(context, table=self.table, inbox=self.inbox, permissions=permissions)
        self.children = Children(context, table=self.table, outbox=self.outbox, permissions=permissions)
        histories = Histories(self.threads, context.cluster_version)
        self.leases = Leases(
            context,
            table=self.table,
            placement=self.placement,
            subscribers=self.subscribers,
            residents=self.residents,
            awaits=self.awaits,
            notices=self.notices,
            control=self.control,
            histories=histories,
        )
        commits = Commits(
            context,
            tenants=self.tenants,
            schedules=self.schedules,
            messages=self.messages,
            children=self.children,
            permissions=permissions,
        )
        thread_changes = ThreadChanges(
            context.clock,
            transcripts=self.transcripts,
            summaries=self.summaries,
            rewinds=self.rewinds,
            refusals=self.refusals,
            answers=self.answers,
            withdrawals=self.withdrawals,
            deletion=self.thread_deletion,
        )
        writes = Writes(
            context.clock,
            table=self.table,
            subscribers=self.subscribers,
            residents=self.residents,
            thread_changes=thread_changes,
            leases=self.leases,
            limits=WriteLimits(self.tenants, context.settings.history_bytes_max),
            commits=commits,
        )
        requests = Requests(
            context.refusals,
            jobs=context.jobs,
            outbox=self.outbox,
            messages=self.messages,
            threads=self.threads,
            histories=histories,
            secrets=self.secrets,
            connections=self.connections,
            awaits=self.awaits,
            children=self.children,
            permissions=permissions,
        )
        self.receiver = Receiver(
            context.dispatcher, residents=self.residents, leases=self.leases, writes=writes, requests=requests
        )

    def _connect(self) -> None:
        """Set the callbacks from lower components to higher ones.

        Each lets a change of one task cause a change of another task in the same write.
        """
        self.residents.queues = self.placement
        self.placement.on_finished = self.endings.end
        self.outbox.apply_here = self.inbox.apply
        self.inbox.ask_again = self.awaits.ask_again

    # Loading and forgetting

    def load(self) -> Iterator[None]:
        """Read the queued and running tasks. Yields between bounded pieces of work."""
        loader = Loader(
            self.context,
            shard=self.shard,
            tenants=self.tenants,
            table=self.table,
            timers=self.timers,
            sequences=self.sequences,
            lines=self.lines,
            placement=self.placement,
            residents=self.residents,
            outbox=self.outbox,
            leases=self.leases,
        )
        return loader.load()

    def close(self) -> None:
        """Drop all in-memory state. The instances keep running their attempts, which the next owner adopts."""
        self.is_closed = True
        for attempt in list(self.leases.running):
            self.leases.detach(attempt)
        for entry in self.table.entries.values():
            self.placement.move(entry, None)
        for batch in self.shard.batches:
            for write in batch.state_writes:
                self.context.overlay.drop(write)
        self.subscribers.close()
        # The parts refer to each other, and a worker can go for hours without a full garbage collection.
        for tenant in self.tenants.by_name.values():
            self._forget(tenant)
        self.tenants.close()
        self.table.entries = {}
        self.timers.heap = []
        self.shard.batches = []

    def erase(self, user: str, generation: UserGeneration) -> None:
        """Forget a user whose rows are being deleted. Attempts are revoked, and readers see their tasks cancelled."""
        tenant = self.tenants.get(user)
        was_erasing = tenant.generation.is_erasing
        tenant.generation = generation
        if generation.is_erasing and not generation.keeps_access:
            tenant.is_suspended = False
        self.tenants.forget_totals(tenant)
        if was_erasing:  # This is a later write of the same erasure.
            return
        for subscriber in self.subscribers.of(tenant):
            subscriber.end_erased()
        for entry in self.table.entries_of(tenant):
            if entry.attempt:
                entry.attempt.revoke("its user was erased")
                self.leases.detach(entry.attempt)
            self.placement.move(entry, None)
            del self.table.entries[entry.id]
        self.table.cached_rows.clear()
        tenant.live_bytes = 0
        self._forget(tenant)

    def _forget(self, tenant: Tenant) -> None:
        for part in (self.timers, self.lines, self.residents, self.schedules, self.outbox):
            part.forget(tenant)

    def release_idle_tenants(self) -> None:
        """Take the tenants that nothing uses out of memory."""
        self.timers.release_tenants()
        self.tenants.release_unused()

    # The most common calls of the services. For others, they use the parts.

    def tenant(self, name: str) -> Tenant:
        """Return the `Tenant` that holds the task rows of a user id or system key. Raises CorruptData."""
        return self.tenants.get(name)

    def find(self, task_id: str) -> tuple[Tenant, TaskRow]:
        """Return a task's tenant and row. Raises TaskNotFound."""
        return self.table.find(task_id)

    def accept(self, submission: TaskSubmission, *, is_in_order: bool = True, now_ms: int = 0) -> bool:
        """Store a submission as a new task. Return False if the task already exists. See `Acceptance.accept`."""
        return self.acceptance.accept(submission, is_in_order=is_in_order, now_ms=now_ms)

    def signal(self, tenant: Tenant, row: TaskRow, signal: TaskSignal, digest: bytes = b"") -> None:
        """Store a signal, and notify or wake its task. See `Control.signal` for the errors."""
        self.control.signal(tenant, row, signal, digest)

    def cancel(self, tenant: Tenant, row: TaskRow, *, is_descendant: bool = False) -> None:
        """Cancel a task and its descendants. See `Control.cancel`."""
        self.control.cancel(tenant, row, is_descendant=is_descendant)

    def redrive(self, tenant: Tenant, row: TaskRow) -> None:
        """Queue a dead letter or an expired task again. See `Control.redrive` for the errors."""
        self.control.redrive(tenant, row)

    def keep_replies(self, tenant: Tenant, row: TaskRow) -> None:
        """Resume a task that a changed model call has paused, with its recorded replies. See `Control.keep_replies`."""
        self.control.keep_replies(tenant, row)

    def keep_replies_ahead(self, tenant: Tenant, row: TaskRow, difference_id: str) -> bool:
        """Let a waiting task reuse its recorded model replies despite a code change that has not paused it yet.

        Return whether this applies to the task. See `Control.keep_replies_ahead`.
        """
        return self.control.keep_replies_ahead(tenant, row, difference_id)

    def follow_task(
        self, tenant: Tenant, row: TaskRow, *, after: TaskOutput | None, wake: Callable[[Subscriber], None]
    ) -> TaskSubscriber:
        """Return a new reader of a task. `after` is its cursor, or None if it wants only the final record."""
        return TaskSubscriber(
            tenant,
            row,
            after=after,
            wake=wake,
            clock=self.context.clock,
            table=self.table,
            subscribers=self.subscribers,
            outbox=self.outbox,
            queries=self.queries,
            reasons=self.reasons,
        )

    def follow_thread(
        self, tenant: Tenant, cursor: ThreadCursor, *, scope: Scope, wake: Callable[[Subscriber], None]
    ) -> ThreadSubscriber:
        """Return a new reader of a thread. Raises InvalidRequest."""
        return ThreadSubscriber(
            tenant,
            cursor,
            scope=scope,
            wake=wake,
            table=self.table,
            subscribers=self.subscribers,
            threads=self.threads,
            reasons=self.reasons,
        )

    # The dispatcher's `Source`. Every entry that it passes is one of this owner's.

    def start(self, entry: QueueEntry, instance_id: str) -> None:
        """Start an attempt of a ready task on an instance. See `Leases.start`."""
        self.leases.start(cast(LiveTask, entry), instance_id)

    def claim_ahead(self, entry: QueueEntry) -> None:
        """Store the claim of a ready task before it has a slot. See attempts/ahead.py."""
        claim_ahead(cast(LiveTask, entry), context=self.context, table=self.table)

    def expire(self, entry: QueueEntry, error: str = "") -> None:
        """End a queued task as expired, or extend its time to live if it was held back on purpose."""
        self.expiry.expire_queued(cast(LiveTask, entry), error)

    def resume(self, entry: QueueEntry, version: str = "") -> None:
        """Retry a paused task now, on an instance with this version of the app if there is one."""
        self.placement.resume(cast(LiveTask, entry), version)

    def park(self, entry: QueueEntry) -> None:
        """Take a ready task out of its queue while this owner is stalled."""
        self.placement.park(entry)

    def has_tasks_behind(self, entry: QueueEntry) -> bool:
        """Return whether other serial tasks wait for a task."""
        line = cast(LiveTask, entry).line
        return line is not None and len(line.tasks) > 1

    def set_stalled(self, is_stalled: bool) -> None:
        """Stop or resume starting tasks. While a shard's writes hang, its new attempts would only block slots."""
        self.is_stalled = is_stalled
        if not is_stalled:
            self.placement.unpark_all()

    # Ticks

    @property
    def wake_at_ms(self) -> float:
        """The Unix time of this owner's earliest timer, or infinity if none can fire."""
        return first_timer_ms([self])

    def end_tick(self) -> list[RowBatch]:
        """Set the alarms of newly queued tasks, and return the batches to submit, in order."""
        self.timers.end_tick(self.context.clock.wall_ms(), targets=len(self.table.entries) + len(self.tenants.by_name))
        self.table.cached_rows.clear()
        batches = self.shard.batches
        self.shard.batches = []
        for batch in batches:
            batch.tenant.close_batch()
        return batches


# Every tick runs these two over all owners of the worker, so they call no methods.


def owners_with_work(owners: list[Owner], now_ms: float) -> list[Owner]:
    """Return the owners that have work for `end_tick`, such as unsubmitted writes, or a timer due by `now_ms`."""
    found = []
    for owner in owners:
        timers = owner.timers
        has_changed = owner.shard.batches or timers.unarmed or owner.table.cached_rows or owner.propagation.started
        is_due = timers.heap and timers.heap[0].at_ms <= now_ms
        if has_changed or (is_due and owner.shard.is_loaded and not owner.context.hold.is_on):
            found.append(owner)
    return found


def first_timer_ms(owners: list[Owner]) -> float:
    """Return the Unix time of the owners' earliest timer, or infinity. Owners that load or are on hold are skipped."""
    first_ms = math.inf
    for owner in owners:
        if owner.timers.heap and owner.shard.is_loaded and not owner.context.hold.is_on:
            first_ms = min(first_ms, owner.timers.heap[0].at_ms)
    return first_ms
