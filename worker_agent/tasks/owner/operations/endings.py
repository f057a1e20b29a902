"""Do everything that follows from a task's end. No I/O.

Every task ends here, whatever the cause. So its final row shares one write with its thread's last event, the outbox
messages to the tasks that wait for it, and the next stage of its pipeline.
"""

from __future__ import annotations

import logging
import math

from coordinator.api.v1.dispatch_pb2 import OutboxMessage
from coordinator.api.v1.journal_pb2 import TaskRow
from coordinator.api.v1.task_pb2 import Task, TaskSubmission
from coordinator.common.model.errors import Forbidden, InvalidRequest
from coordinator.common.model.keys import SYSTEM_USER
from coordinator.fleet.tasks import model
from worker_agent.tasks.owner import lifecycle, validation
from worker_agent.tasks.owner.context import OwnerContext
from worker_agent.tasks.owner.operations.propagation import Propagation
from worker_agent.tasks.owner.outbox import Outbox
from worker_agent.tasks.owner.queueing.placement import Placement
from worker_agent.tasks.owner.residents import Residents
from worker_agent.tasks.owner.retention import Retention
from worker_agent.tasks.owner.schedules import Schedules
from worker_agent.tasks.owner.store.live import LiveTask
from worker_agent.tasks.owner.store.sequences import Sequences
from worker_agent.tasks.owner.store.table import TaskTable
from worker_agent.tasks.owner.store.tenant import Tenant
from worker_agent.tasks.owner.store.timers import Timers
from worker_agent.tasks.owner.subscribers import Subscribers
from worker_agent.tasks.owner.threads.turns import Turns

_log = logging.getLogger(__name__)


class Endings:
    """Ends the tasks of one shard."""

    def __init__(
        self,
        context: OwnerContext,
        *,
        table: TaskTable,
        timers: Timers,
        sequences: Sequences,
        placement: Placement,
        propagation: Propagation,
        subscribers: Subscribers,
        outbox: Outbox,
        turns: Turns,
        schedules: Schedules,
        residents: Residents,
        retention: Retention,
    ) -> None:
        self._context = context
        self._table = table
        self._timers = timers
        self._sequences = sequences
        self._placement = placement
        self._propagation = propagation
        self._subscribers = subscribers
        self._outbox = outbox
        self._turns = turns
        self._schedules = schedules
        self._residents = residents
        self._retention = retention

    def end(self, tenant: Tenant, row: TaskRow, entry: LiveTask | None) -> None:
        """Store a task that has just reached a final state. `entry` is None unless it is in memory."""
        task = row.task
        self._context.dispatcher.observer("finished", entry or LiveTask(task, tenant, self._table.source), task.state)
        self._table.remember(row)  # The calls below may look the task up before it is stored.
        if task.thread:
            self._turns.end(tenant, row, entry)
        if entry:
            self._placement.forget(entry, task.outputs)
        if not row.HasField("told_until"):  # Otherwise the timer continues to cancel its children.
            self._timers.set_for_task(tenant, row, math.inf)
        if task.state == lifecycle.FORWARDED:  # The item goes on, so nobody is told of an end.
            self._forward(tenant, row)
            self._subscribers.notify(tenant, task.id)
            return

        # It has carried somebody's message or address, and erasing that person would not reach this copy.
        if SYSTEM_USER.fullmatch(task.user):
            self._retention.forget_content(tenant, row)
        if row.has_relatives:
            self._propagation.start(tenant, row)
        watcher_ids = list(row.watchers)
        del row.watchers[:]
        self._table.store(tenant, row)
        self._subscribers.notify(tenant, task.id)
        if task.caller_id and model.task_hash(task.caller_id) == tenant.hash:  # See `Control.add_watcher`.
            watcher_ids.append(task.caller_id)
        for watcher_id in watcher_ids:
            self._wake_watcher(tenant, row, watcher_id)
        if row.HasField("unadmitted"):  # It has had no attempt that could log its failure.
            tenant.later(_log_unadmitted, task)
        if task.schedule:
            self._schedules.touch(tenant, task.schedule)
        if task.resident_memory_mb:
            self._residents.on_task_end(tenant, task)

    def _wake_watcher(self, tenant: Tenant, row: TaskRow, watcher_id: str) -> None:
        if row.item_id:  # It may await the pipeline item by the id of its first stage.
            self._outbox.post(tenant, OutboxMessage(wake=watcher_id, sender_id=row.item_id))
        self._outbox.post(tenant, OutboxMessage(wake=watcher_id, sender_id=row.task.id))

    def _forward(self, tenant: Tenant, row: TaskRow) -> None:
        """Submit a pipeline item's next stage. This stage has committed, so a refusal fails the next stage instead."""
        task = row.task
        now_ms = self._context.clock.wall_ms()
        submission = lifecycle.next_stage(task, now_ms)
        submission.id = self._context.new_task_id(submission)
        if task.cluster_version < self._context.cluster_version():
            submission.cluster_version = task.cluster_version
        later = self._admit_stage(submission, instance_pool=task.pipeline.instance_pool, now_ms=now_ms)

        # What belongs to the item moves on with it.
        later.item_id = row.item_id or task.id
        later.task.signals.extend(task.signals)
        later.signal_ids.extend(row.signal_ids)
        later.signal_digests.update(row.signal_digests)
        later.keeps_key = row.keeps_key
        later.watchers.extend(row.watchers)
        del task.signals[:]
        del row.watchers[:]
        task.result = ""
        task.unset_fields = ""
        task.next_task_id = submission.id
        self._table.store(tenant, row)

        later.task.sequence = self._sequences.next(now_ms)
        self._placement.add(LiveTask(later.task, tenant, self._table.source), later, submission)

    def _admit_stage(self, submission: TaskSubmission, *, instance_pool: str, now_ms: int) -> TaskRow:
        """Return the row of an item's next stage, which has failed if the stage is refused."""
        catalog = self._context.catalog
        settings = self._context.settings
        try:
            if instance_pool:  # A stateless instance has produced the arguments, so the stage gets only its rights.
                validation.check_instance(submission.name, pool=instance_pool, catalog=catalog, settings=settings)
            return validation.admit(submission, catalog=catalog, settings=settings, now_ms=now_ms)
        except (InvalidRequest, Forbidden) as error:
            row = validation.unadmitted_row(
                submission, instance_pool=instance_pool, catalog=catalog, settings=settings, now_ms=now_ms
            )
            lifecycle.finish(row, lifecycle.FAILED, now_ms, error=f"the next stage rejected the result: {error}")
            return row


def _log_unadmitted(task: Task) -> None:
    # The error is left out, because it may quote the arguments.
    origin = f" (schedule {task.schedule!r})" if task.schedule else ""
    _log.error(
        "cannot start task %r%s for user %r, so it is a dead letter; see `clusterctl tasks show %s`",
        task.name,
        origin,
        task.user,
        task.id,
    )
