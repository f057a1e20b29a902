"""Priority classes, task ids, and where tasks are stored."""

from __future__ import annotations

import hashlib
import json
import re
import secrets
from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple, TypeAlias

from coordinator.api.v1 import catalog_pb2, task_pb2
from coordinator.common.model.errors import InvalidRequest, TaskNotFound, UnknownTask
from coordinator.common.model.keys import JOURNAL_PREFIX, SYSTEM_PREFIX, key_hash
from coordinator.fleet.tasks.notices import EXPIRED_TEXT, FAILED_TEXT, QUOTA_TOO_SMALL, QUOTA_TOO_SMALL_TEXT

Priority: TypeAlias = catalog_pb2.TaskPriority.ValueType

SUMMARY_TASK_PREFIX = "summaries."
DEFAULT_POOL = "default"
DEFAULT_PRIORITY = catalog_pb2.TASK_PRIORITY_P2
RECURRING_PRIORITY = catalog_pb2.TASK_PRIORITY_P5
"""The default priority class for the runs of a recurring schedule, for which nobody is waiting."""
BUSY_MESSAGE = "The service is busy right now. Please try again in a few seconds."
RETRY_AFTER_S_MIN = 1.0
RETRY_AFTER_S_MAX = 3.0
"""The upper bound of the random delay after which a TooBusy error tells the caller to retry."""
EARLY_RETRY_HOLD_S = 5.0
"""How long the next refusal is delayed for a user who retries too soon, so that retries cannot keep a worker busy."""
THROTTLING_VERSION = 3
"""The cluster version from which routers may refuse turns themselves, and report them to the owners."""
DEFAULT_SLOTS = 10
"""Concurrent tasks per instance and pool."""
DEFAULT_STAGE_BUFFER = 100
QUEUES = ("critical", "high", "normal", "background")

BATCH_TASKS_MAX = 1_000
BATCH_BYTES = 2 << 20
"""The size at which a batch for one gRPC message is full. With its last item, it stays far below gRPC's 16 MiB."""
LIST_TASKS_DEFAULT = 100
QUESTIONS_LISTED_MAX = 1000
LIST_TASKS_MAX = 10_000
LIST_RESIDENTS_MAX = 1_000
RESIDENT_CURSOR_SEPARATOR = "/"
"""The separator in "USER/NAME", the pagination cursor of a list of residents. Only USER can contain it."""
RESIDENT_FULL = "resident_full"
"""The error code of a resident's task whose program ran, but whose files had grown too large to store."""
NEVER_MS = 10**14
"""A time in the far future that means "never", for example as the expiry of a task that has waited."""
ERROR_CHARS_MAX = 1_024
NO_INSTANCE_ADVICE = (
    "the app may have failed to load, which `clusterctl status` shows; "
    "otherwise start a worker with --app, unless the pool is autoscaled"
)
"""The advice that operators get when no instance serves a pool.

It names both causes, because a dispatcher cannot tell a worker whose app failed to load from a missing worker.
"""
TAKEN_MAX = 32
"""The most queued messages that a running task can take over in one commit."""
INTERRUPTIONS_MAX = 5
"""How often newer messages may interrupt a task. After that, it runs to its end and they wait."""
WEBHOOK_KEY_PREFIX = f"{SYSTEM_PREFIX}webhook/"
"""Starts the idempotency key of a webhook's event. No other caller may use it."""
KEPT_KEYS_VERSION = 3
"""The cluster version from which an idempotency key lasts for its whole time, and belongs to its arguments."""
ON_BUSY = {"queue": catalog_pb2.ON_BUSY_QUEUE, "interrupt": catalog_pb2.ON_BUSY_INTERRUPT}

FINAL_STATES = frozenset(
    {
        task_pb2.TASK_STATE_SUCCEEDED,
        task_pb2.TASK_STATE_FAILED,
        task_pb2.TASK_STATE_CANCELLED,
        task_pb2.TASK_STATE_EXPIRED,
        task_pb2.TASK_STATE_FORWARDED,
    }
)
REDRIVABLE_STATES = frozenset({task_pb2.TASK_STATE_FAILED, task_pb2.TASK_STATE_EXPIRED})


RETRIED_OUTCOMES = frozenset(
    {
        task_pb2.ATTEMPT_OUTCOME_FAILED,
        task_pb2.ATTEMPT_OUTCOME_TIMED_OUT,
        task_pb2.ATTEMPT_OUTCOME_LOST,
        task_pb2.ATTEMPT_OUTCOME_CRASHED,
    }
)


class TaskClass(NamedTuple):
    """The properties of a priority class."""

    name: str
    queue: str
    sla_s: float
    """Target time from submission, or the end of a delay, to the start of the handler."""
    ttl_s: float
    """A task without a deadline expires once it has been due for this long. Attempts and their delays do not count."""
    balancer: str
    """The name of the class's load balancing algorithm, which is used unless the pool sets one."""


CLASSES: dict[Priority, TaskClass] = {
    catalog_pb2.TASK_PRIORITY_P0: TaskClass("P0", "critical", 0.2, 300, "least_response_time"),
    catalog_pb2.TASK_PRIORITY_P1: TaskClass("P1", "critical", 0.5, 300, "least_response_time"),
    catalog_pb2.TASK_PRIORITY_P2: TaskClass("P2", "high", 2, 3_600, "dynamic_weighted"),
    catalog_pb2.TASK_PRIORITY_P3: TaskClass("P3", "high", 5, 3_600, "round_robin"),
    catalog_pb2.TASK_PRIORITY_P4: TaskClass("P4", "normal", 30, 3_600, "priority_queue"),
    catalog_pb2.TASK_PRIORITY_P5: TaskClass("P5", "normal", 60, 86_400, "random_with_retry"),
    catalog_pb2.TASK_PRIORITY_P6: TaskClass("P6", "background", 300, 86_400, "power_of_two"),
}


def parse_priority(name: str) -> Priority:
    """Convert "P0" to "P6" to the enum, and "" to unspecified. Raises InvalidRequest."""
    try:
        return catalog_pb2.TaskPriority.Value(f"TASK_PRIORITY_{name.upper() or 'UNSPECIFIED'}")
    except ValueError:
        raise InvalidRequest(f"invalid priority {name!r}; use P0 to P6") from None


def parse_on_busy(name: str) -> catalog_pb2.OnBusy.ValueType:
    """Convert "queue" or "interrupt" to the enum, and "" to unspecified. Raises InvalidRequest."""
    if name and name not in ON_BUSY:
        raise InvalidRequest(f"invalid on_busy {name[:100]!r}; use {' or '.join(ON_BUSY)}")
    return ON_BUSY.get(name, catalog_pb2.ON_BUSY_UNSPECIFIED)


def state_name(state: task_pb2.TaskState.ValueType) -> str:
    """Return a state's display name, such as "waiting"."""
    return task_pb2.TaskState.Name(state).removeprefix("TASK_STATE_").lower()


def user_error(task: task_pb2.Task | task_pb2.TaskInfo) -> tuple[str, str]:
    """Return the error code and message that may be shown to a task's user, or two empty strings if it has no error.

    Exception text is withheld, because it can contain secrets. The message has the task's id for an operator instead.
    """
    if task.error_code == QUOTA_TOO_SMALL:  # Its text has advice for the operator.
        return task.error_code, QUOTA_TOO_SMALL_TEXT
    if task.error_code:
        return task.error_code, task.error
    return _default_error(task)


def _default_error(task: task_pb2.Task | task_pb2.TaskInfo) -> tuple[str, str]:
    """Return the error code and message for a task whose app has given none."""
    if task.state == task_pb2.TASK_STATE_CANCELLED:
        return "cancelled", "the task was cancelled"
    if task.state == task_pb2.TASK_STATE_EXPIRED:
        return "expired", "the task did not finish in time"
    if task.state == task_pb2.TASK_STATE_FAILED:
        return "internal_error", f"the task has failed; its id is {task.id}"
    return "", ""


def chat_error(task: task_pb2.Task | task_pb2.TaskInfo) -> tuple[str, str]:
    """Like `user_error`, but in words for a person in a conversation, who knows nothing of tasks."""
    code, text = user_error(task)
    # A task that was read with a user's token already carries the default error, as if it were its own.
    has_own_words = (code, text) != _default_error(task)
    if has_own_words:
        return code, text
    return code, {"internal_error": FAILED_TEXT, "expired": EXPIRED_TEXT}.get(code, text)


STATES = {state_name(state): state for state in task_pb2.TaskState.values() if state}


def parse_state(name: str) -> task_pb2.TaskState.ValueType:
    """Convert a display name to the enum. Raises InvalidRequest."""
    if name not in STATES:
        raise InvalidRequest(f"invalid task state {name!r}; use one of {', '.join(STATES)}")
    return STATES[name]


# A task's *tenant* is its user, or a system key if it has none. Its id is the tenant's key hash, a dash and a token.
_TASK_ID = re.compile(r"[0-9a-f]{16}-[0-9a-f]{24}")
SYSTEM_TENANTS = [f"{JOURNAL_PREFIX}tenant/{index}" for index in range(64)]
"""The 64 system keys under which tasks without a user are stored.

With one key per task, each would count as a user and cause shard splits.
"""
SYSTEM_TENANT_AT = {key_hash(tenant): tenant for tenant in SYSTEM_TENANTS}


def tenant_of(submission: task_pb2.TaskSubmission) -> str:
    """Return the user or system key under which a task is stored. It must have an idempotency key or a nonce."""
    if submission.user:
        return submission.user
    if submission.parent_id and (tenant := SYSTEM_TENANT_AT.get(task_hash(submission.parent_id))):
        return tenant
    return SYSTEM_TENANTS[hashlib.blake2b(_identity(submission)).digest()[0] % len(SYSTEM_TENANTS)]


def new_task_id(submission: task_pb2.TaskSubmission, secret: bytes, generation: int = 0) -> str:
    """Derive a task's id from its idempotency key or nonce. Nobody can compute it without the cluster's `secret`.

    The idempotency key has no record of its own, so its task's row is kept for as long as the key must last.

    Args:
        generation: The user's generation, which changes when the user is erased. A key that is used again after that
            gives another id, so an old id never leads to the new task. A child's key is never used again.
    """
    identity = _identity(submission)
    if generation and submission.idempotency_key and not submission.parent_id:
        identity += b"%d" % generation
    return f"{key_hash(tenant_of(submission)):016x}-{hashlib.blake2b(identity, key=secret, digest_size=12).hexdigest()}"


def add_nonce(submission: task_pb2.TaskSubmission) -> None:
    """Make a submission distinct from all others, unless it has an idempotency key or a nonce."""
    if not submission.idempotency_key and not submission.nonce:
        submission.nonce = secrets.token_hex(12)


def _identity(submission: task_pb2.TaskSubmission) -> bytes:
    # With the parent in it, no outside caller can take the place of a child task or a pipeline stage.
    key = submission.idempotency_key or [submission.nonce]
    thread = [submission.thread] if submission.thread else []
    return json.dumps([submission.name, submission.user, submission.parent_id, key, *thread]).encode()


def task_hash(task_id: str) -> int:
    """Return the hash of the user or system key that stores a task. Raises TaskNotFound if the id is malformed."""
    if _TASK_ID.fullmatch(task_id):
        return int(task_id[:16], 16)
    raise TaskNotFound(f"invalid task id {task_id[:100]!r}; use the id returned by the submission")


def summary_task_name(task: str) -> str:
    """Return the name of the task that summarizes the threads of another."""
    return SUMMARY_TASK_PREFIX + task


def is_internal(definition: catalog_pb2.TaskDefinition) -> bool:
    """Return whether a task runs a resident program or summarizes a thread. Only shard primaries create such tasks."""
    return bool(definition.resident_memory_mb) or definition.traits.summarizes_threads


def submittable_names(catalog: catalog_pb2.Catalog) -> list[str]:
    """Return the sorted names of the pipelines and tasks, without the internal ones."""
    return sorted([*catalog.pipelines, *(name for name, each in catalog.tasks.items() if not is_internal(each))])


def declared_priority(catalog: catalog_pb2.Catalog, name: str) -> Priority:
    """Return the priority class in a task's or pipeline's definition. Unspecified if it has none or is unknown."""
    pipeline = catalog.pipelines.get(name)
    if pipeline and pipeline.priority:
        return pipeline.priority
    definition = catalog.tasks.get(pipeline.stages[0].task if pipeline else name)
    return definition.priority if definition else catalog_pb2.TASK_PRIORITY_UNSPECIFIED


def catalog_of(
    tasks: Iterable[catalog_pb2.TaskDefinition], pipelines: Iterable[catalog_pb2.PipelineDefinition]
) -> catalog_pb2.Catalog:
    """Return a catalog that has only these definitions. Of two with the same name, it has the later one."""
    return catalog_pb2.Catalog(
        tasks={each.name: each for each in tasks}, pipelines={each.name: each for each in pipelines}
    )


def find_definition(catalog: catalog_pb2.Catalog, name: str) -> catalog_pb2.TaskDefinition:
    """Return the definition of a task, or of a pipeline's first stage. Raises UnknownTask."""
    if name in catalog.pipelines:
        name = catalog.pipelines[name].stages[0].task
    if name not in catalog.tasks:
        known = ", ".join(submittable_names(catalog)[:20])
        advice = f"known tasks: {known}" if known else "start a worker with --app"
        raise UnknownTask(f"unknown task {name[:100]!r}", advice)
    return catalog.tasks[name]


def defines_all(catalog: catalog_pb2.Catalog, submissions: Iterable[task_pb2.TaskSubmission]) -> bool:
    """Return whether the catalog has every submitted name."""
    return all(name in catalog.tasks or name in catalog.pipelines for name in {each.name for each in submissions})


def batches[T](items: Iterable[T], size_bytes: Callable[[T], int]) -> Iterator[list[T]]:
    """Split items, in order, into lists that each fit into one message."""
    batch: list[T] = []
    total_bytes = 0
    for item in items:
        batch.append(item)
        total_bytes += size_bytes(item)
        if len(batch) == BATCH_TASKS_MAX or total_bytes >= BATCH_BYTES:
            yield batch
            batch, total_bytes = [], 0
    if batch:
        yield batch
