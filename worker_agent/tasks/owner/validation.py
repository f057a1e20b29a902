"""Validate a submission, and turn it into a task's row. Pure.

Nothing here depends on other tasks, so a parent's owner can check a child before it commits. The arguments have been
checked before.
"""

from __future__ import annotations

from copy import copy

from coordinator.api.v1 import catalog_pb2, task_pb2
from coordinator.api.v1.journal_pb2 import TaskRow
from coordinator.apps.threads.model import check_message, check_thread_id, guard_needs_thread
from coordinator.common.config.sections.tasks import TaskSettings
from coordinator.common.model.errors import CoordinatorError, InvalidRequest, PayloadTooLarge, UnknownTask
from coordinator.common.model.keys import SYSTEM_USER, check_user_id, reserved_user
from coordinator.common.model.options import DAY_S
from coordinator.fleet.tasks import model
from coordinator.fleet.tasks.ownership import require_cross_user_caller, stages_of

DURATION_S_MAX = 366 * DAY_S
METADATA_BYTES_MAX = 32 << 10
_COMMITTED_EXTRA_BYTES = 1024
"""How far a submission with `is_committed` may exceed `METADATA_BYTES_MAX`.

The owner adds fields to such a submission, and may no longer refuse it.
"""
CHILD_SHARES = 3
AWAITED_SIGNAL_SHARES = 4
"""Multiples of tasks.user_bytes_max up to which children and awaited signals are still accepted. Existing tasks need
them to finish, so a user at the limit could otherwise never free any space."""
_LIMITS = {"delay_s": DURATION_S_MAX, "deadline_s": DURATION_S_MAX, "timeout_s": DURATION_S_MAX, "attempts_max": 1000}
_DEFINED_FIELDS = (
    "name",
    "pool",
    "priority",
    "attempts_max",
    "timeout_s",
    "serial",
    "is_serial_in_thread",
    "is_listener",
)
"""The plain fields of a `Task` that depend on its definition."""


def admit(
    submission: task_pb2.TaskSubmission,
    *,
    catalog: catalog_pb2.Catalog,
    settings: TaskSettings,
    now_ms: int,
) -> TaskRow:
    """Return the row of the waiting task for a submission. Raises InvalidRequest or one of its subclasses."""
    definition = submitted_definition(submission, catalog)
    _check_options(submission, definition)
    if definition.resident_memory_mb:
        raise InvalidRequest(f"{definition.name} is a resident program; submit a task that calls its `turn`")
    if definition.traits.summarizes_threads and not submission.is_committed:
        raise InvalidRequest(f"{definition.name} cannot be submitted; it starts by itself when a thread is long")
    if definition.traits.is_guarded and not submission.thread and not submission.is_committed:
        raise guard_needs_thread(definition.name)
    return _new_row(submission, definition, catalog=catalog, settings=settings, now_ms=now_ms)


def unadmitted_row(
    submission: task_pb2.TaskSubmission,
    *,
    instance_pool: str,
    catalog: catalog_pb2.Catalog,
    settings: TaskSettings,
    now_ms: int,
) -> TaskRow:
    """Return a row for refused work that must become a dead letter. It may run only after `admit_again`.

    `instance_pool` is the pool of the stateless instance that has asked for the work, or "".
    """
    kept = copy(submission)
    kept.ClearField("thread")  # No thread has accepted it as a turn.
    kept.ClearField("message")
    kept.ClearField("rewind")
    try:
        definition = model.find_definition(catalog, kept.name)
    except UnknownTask:  # The alerts cover only the pools that exist.
        definition = catalog_pb2.TaskDefinition(name=kept.name, pool=min(catalog.pools, default=model.DEFAULT_POOL))
    row = _new_row(kept, definition, catalog=catalog, settings=settings, now_ms=now_ms)
    kept.ClearField("arguments")
    row.unadmitted.submission.CopyFrom(kept)
    row.unadmitted.instance_pool = instance_pool
    return row


def admit_again(row: TaskRow, *, catalog: catalog_pb2.Catalog, settings: TaskSettings) -> TaskRow:
    """Return a copy of an unadmitted row with its task's present definition. Its handler checks the arguments.

    Raises:
        InvalidRequest, Forbidden: It is still refused.
    """
    submission = row.unadmitted.submission
    model.find_definition(catalog, submission.name)  # `admit` lets a committed submission name an unknown task.
    if row.unadmitted.instance_pool:
        check_instance(submission.name, pool=row.unadmitted.instance_pool, catalog=catalog, settings=settings)
    new = admit(submission, catalog=catalog, settings=settings, now_ms=0)

    admitted = copy(row)
    admitted.ClearField("unadmitted")
    admitted.traits.CopyFrom(new.traits)
    for name in _DEFINED_FIELDS:
        setattr(admitted.task, name, getattr(new.task, name))
    admitted.task.ClearField("pipeline")
    if new.task.HasField("pipeline"):
        admitted.task.pipeline.CopyFrom(new.task.pipeline)
    return admitted


def _new_row(
    submission: task_pb2.TaskSubmission,
    definition: catalog_pb2.TaskDefinition,
    *,
    catalog: catalog_pb2.Catalog,
    settings: TaskSettings,
    now_ms: int,
) -> TaskRow:
    position = None
    if submission.HasField("pipeline"):
        position = submission.pipeline
    elif submission.name in catalog.pipelines:
        position = task_pb2.PipelinePosition(
            definition=catalog.pipelines[submission.name],
            attempts_max=submission.attempts_max,
            timeout_s=submission.timeout_s,
        )
    pipeline_priority = position.definition.priority if position else None
    priority = priority_of(submission, pipeline_priority or definition.priority)
    lifetime_s = submission.deadline_s or submission.delay_s + model.CLASSES[priority].ttl_s
    is_serial = bool(definition.serial and submission.thread) if definition.is_serial_in_thread else definition.serial
    task = task_pb2.Task(
        id=submission.id,
        name=definition.name,
        user=submission.user,
        pool=definition.pool,
        priority=priority,
        priority_max=submission.priority_max,
        fails_over_budget=submission.fails_over_budget,
        state=task_pb2.TASK_STATE_WAITING,
        arguments=submission.arguments or "{}",
        attempts_max=submission.attempts_max or definition.attempts_max or settings.attempts_max,
        timeout_s=submission.timeout_s or definition.timeout_s or settings.timeout_s,
        serial=is_serial,
        is_serial_in_thread=definition.is_serial_in_thread,
        thread=submission.thread,
        submitted_unix_ms=now_ms,
        run_unix_ms=now_ms,
        caller_id=submission.caller_id,
        due_unix_ms=now_ms + round(submission.delay_s * 1000),
        expires_unix_ms=now_ms + round(lifetime_s * 1000),
        has_deadline=submission.deadline_s > 0,
        trace_context=submission.trace_context or None,
        parent_id=submission.parent_id,
        pipeline=position,
        schedule=submission.schedule,
        is_listener=definition.traits.is_listener,
    )
    return TaskRow(task=task, traits=definition.traits if definition.HasField("traits") else None)


def describe_refusal(refusal: CoordinatorError) -> str:
    """Return why a submission was refused, as its user may read it."""
    # The advice of UnknownTask names tasks that the user's token may not know of.
    problem = refusal.problem if isinstance(refusal, UnknownTask) else refusal
    return f"{type(refusal).__name__}: {problem}"


def priority_of(submission: task_pb2.TaskSubmission, declared: model.Priority) -> model.Priority:
    """Return a submission's priority class: its own, else `declared`, else the default. Raises InvalidRequest.

    `declared` is the class in the definition of its task or pipeline. The result is never more urgent than
    `submission.priority_max`.
    """
    wanted_priority = submission.priority or declared or model.DEFAULT_PRIORITY
    priority = max(wanted_priority, submission.priority_max)  # A higher number is less urgent.
    if priority not in model.CLASSES:
        raise InvalidRequest(f"invalid priority {priority}; use P0 to P6")
    return priority


def submitted_definition(
    submission: task_pb2.TaskSubmission, catalog: catalog_pb2.Catalog
) -> catalog_pb2.TaskDefinition:
    """Return the task definition to validate a submission against.

    Raises UnknownTask for an unknown name, unless the submission `is_committed`. Such a submission comes from a task
    that has already committed, so it is accepted even if a deployment has since removed or changed its task.
    """
    if not submission.is_committed:
        return model.find_definition(catalog, submission.name)
    try:
        definition = catalog_pb2.TaskDefinition()
        definition.CopyFrom(model.find_definition(catalog, submission.name))  # `copy` would pickle it.
    except UnknownTask:  # If a rollback brings it back, it may be serial.
        definition = catalog_pb2.TaskDefinition(name=submission.name, pool=model.DEFAULT_POOL, serial=True)
    definition.arguments_schema = ""
    if not submission.user:
        definition.serial = False
    return definition


def interrupts(submission: task_pb2.TaskSubmission, catalog: catalog_pb2.Catalog) -> bool:
    """Return whether a submission interrupts its user's running task. A pipeline item never does."""
    if submission.name not in catalog.tasks or submission.HasField("pipeline"):
        return False
    return (submission.on_busy or catalog.tasks[submission.name].on_busy) == catalog_pb2.ON_BUSY_INTERRUPT


def check_instance(name: str, *, pool: str, catalog: catalog_pb2.Catalog, settings: TaskSettings) -> None:
    """Raise Forbidden if a stateless instance of `pool` may not start the task or pipeline `name`.

    A task with `cross_user` could give the instance access to other users' data, so the pool's settings must allow
    that.
    """
    if name in catalog.pipelines:
        require_cross_user_caller(name, stages_of(catalog.pipelines[name], catalog.tasks), settings.pool(pool))
    elif name in catalog.tasks:
        require_cross_user_caller(name, [catalog.tasks[name]], settings.pool(pool))


def _check_options(submission: task_pb2.TaskSubmission, definition: catalog_pb2.TaskDefinition) -> None:
    for name, limit in _LIMITS.items():
        value = getattr(submission, name)
        if not 0 <= value <= limit:
            raise InvalidRequest(f"{name} is {value:g}; use 0 to {limit}")
    if 0 < submission.deadline_s <= submission.delay_s:
        raise InvalidRequest(f"deadline_s is {submission.deadline_s:g}; use more than delay_s ({submission.delay_s:g})")

    is_pipeline = definition.name != submission.name  # The definition is then that of the first stage.
    metadata_bytes = submission.ByteSize() - submission.pipeline.ByteSize() - len(submission.arguments.encode())
    if submission.thread or submission.HasField("message") or submission.HasField("rewind"):
        check_thread_id(submission.thread)
        check_message(submission.message)
        if not submission.user or is_pipeline or submission.delay_s:
            raise InvalidRequest("a turn of a thread needs a user, and can be neither a pipeline nor delayed")
        metadata_bytes -= submission.message.ByteSize()
    extra_bytes = _COMMITTED_EXTRA_BYTES if submission.is_committed else 0
    if metadata_bytes > METADATA_BYTES_MAX + extra_bytes:
        raise PayloadTooLarge(f"the idempotency key and trace context exceed {METADATA_BYTES_MAX} bytes; shorten them")

    if submission.on_busy not in catalog_pb2.OnBusy.values():
        raise InvalidRequest(f"invalid on_busy {submission.on_busy}; use {' or '.join(model.ON_BUSY)}")
    if submission.on_busy == catalog_pb2.ON_BUSY_INTERRUPT and (is_pipeline or not definition.serial):
        raise InvalidRequest(f"{submission.name} is not a serial task, so it cannot interrupt; omit on_busy")

    if submission.user:
        if not submission.is_committed:  # A child's user was checked at its parent's commit.
            check_user_id(submission.user)
        # A schedule, a webhook or a broker may pass on a name that a stranger has chosen, to escape the quotas.
        if SYSTEM_USER.fullmatch(submission.user) and not definition.cross_user:
            raise reserved_user(submission.user)
    elif definition.serial and not definition.is_serial_in_thread:
        raise InvalidRequest(f"task {definition.name} runs serially per user; submit it with a user")
