"""Priority classes, partitions, task ids and the system keys that tasks use."""

from __future__ import annotations

import hashlib
import json
import re
import secrets
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import NamedTuple, TypeAlias, TypeVar

from coordinator.api.v1 import catalog_pb2, task_pb2
from coordinator.common.model.errors import InvalidRequest, TaskNotFound, UnknownTask
from coordinator.common.model.keys import SYSTEM_PREFIX, key_hash

T = TypeVar("T")
Priority: TypeAlias = catalog_pb2.TaskPriority.ValueType

DEFAULT_POOL = "default"
DEFAULT_PRIORITY = catalog_pb2.TASK_PRIORITY_P2
DEFAULT_SLOTS = 10
"""Concurrent tasks per instance and pool."""
DEFAULT_STAGE_BUFFER = 100
QUEUES = ("critical", "high", "normal", "background")

BATCH_TASKS_MAX = 1_000
BATCH_BYTES = 2 << 20
"""A message is closed once it reaches this size. With one more record, it stays far below gRPC's 16 MiB."""
LIST_TASKS_DEFAULT = 100
LIST_TASKS_MAX = 10_000
"""Total size of one task's step names and results."""
ERROR_CHARS_MAX = 1_024
TAKEN_MAX = 32
"""Messages that one commit can take. Each adds two rows to it."""
INTERRUPTIONS_MAX = 5
"""After this many, a task runs to its end and newer messages wait."""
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
REPLAYABLE_STATES = frozenset({task_pb2.TASK_STATE_FAILED, task_pb2.TASK_STATE_EXPIRED})


class TaskClass(NamedTuple):
    """The properties of a priority class."""

    name: str
    queue: str
    sla_s: float
    """Target time from submission, or the end of a delay, to the start of the handler."""
    ttl_s: float
    """A task without a deadline expires once it has been due for this long. Attempts and their delays do not count."""
    balancer: str
    """Used unless the pool sets one."""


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


STATES = {state_name(state): state for state in task_pb2.TaskState.values() if state}


def parse_state(name: str) -> task_pb2.TaskState.ValueType:
    """Convert a display name to the enum. Raises InvalidRequest."""
    if name not in STATES:
        raise InvalidRequest(f"invalid task state {name!r}; use one of {', '.join(STATES)}")
    return STATES[name]


# A partition is named "POOL.INDEX" and has one dispatcher. A task id is "POOL.INDEX.TOKEN".

_TASK_ID = re.compile(r"([A-Za-z0-9][A-Za-z0-9._-]{0,62}\.(?:0|[1-9][0-9]{0,2}))\.[0-9a-f]{24}")


def pool_partitions(pool: str, count: int) -> list[str]:
    """Return the names of a pool's partitions."""
    return [f"{pool}.{index}" for index in range(count)]


def split_partition(partition: str) -> tuple[str, int]:
    """Return the pool and index of a valid partition name."""
    pool, _, index = partition.rpartition(".")
    return pool, int(index)


def choose_partition(submission: task_pb2.TaskSubmission, catalog: catalog_pb2.Catalog) -> str:
    """Return a submission's partition. All tasks of one user in a pool share one. Raises UnknownTask."""
    return partition_in(find_definition(catalog, submission.name).pool, submission, catalog)


def former_pools(catalog: catalog_pb2.Catalog, name: str) -> Sequence[str]:
    """Return the pools that a task or pipeline has left."""
    return catalog.former_pools[name].pools if name in catalog.former_pools else ()


def possible_partitions(submission: task_pb2.TaskSubmission, catalog: catalog_pb2.Catalog) -> list[str]:
    """Return a submission's partition, and then those that it had in former pools. Raises UnknownTask."""
    former = former_pools(catalog, submission.name)
    return [choose_partition(submission, catalog), *(partition_in(pool, submission, catalog) for pool in former)]


def is_known_in(pool: str, name: str, catalog: catalog_pb2.Catalog) -> bool:
    """Return whether a name is defined, and belongs or has belonged to a pool."""
    is_defined = name in catalog.tasks or name in catalog.pipelines
    return is_defined and (find_definition(catalog, name).pool == pool or pool in former_pools(catalog, name))


def partition_in(pool: str, submission: task_pb2.TaskSubmission, catalog: catalog_pb2.Catalog) -> str:
    """Return the partition that a submission has in the given pool."""
    key = submission.user or hashlib.blake2b(_identity(submission)).hexdigest()
    return f"{pool}.{key_hash(key) % catalog.partitions.get(pool, 1)}"


def new_task_id(submission: task_pb2.TaskSubmission, partition: str, secret: bytes, erased: int = 0) -> str:
    """Derive a task's id from its idempotency key or nonce. Nobody can compute it without the cluster's `secret`.

    The idempotency key has no record of its own, so it cannot outlive its task.

    Args:
        erased: The generation of the user's last erasure in this partition, or 0. With it, a key that is used again
            gives another id, so an old id never leads to the new task. A child's key is never used again.
    """
    identity = _identity(submission)
    if erased and submission.idempotency_key and not submission.parent_id:
        identity += b"%d" % erased
    return f"{partition}.{hashlib.blake2b(identity, key=secret, digest_size=12).hexdigest()}"


def add_nonce(submission: task_pb2.TaskSubmission) -> None:
    """Make a submission distinct from all others, unless it has an idempotency key or a nonce."""
    if not submission.idempotency_key and not submission.nonce:
        submission.nonce = secrets.token_hex(12)


def _identity(submission: task_pb2.TaskSubmission) -> bytes:
    # With the parent in it, no outside caller can take the place of a child task or a pipeline stage.
    key = submission.idempotency_key or [submission.nonce]
    return json.dumps([submission.name, submission.user, submission.parent_id, key]).encode()


def task_partition(task_id: str) -> str:
    """Return the partition that owns a task. Raises TaskNotFound if the id is malformed."""
    if match := _TASK_ID.fullmatch(task_id):
        return match[1]
    raise TaskNotFound(f"invalid task id {task_id[:100]!r}; use the id returned by the submission")


def partition_key(partition: str) -> str:
    """Return the system key of a partition. The primary of the key's shard hosts the dispatcher."""
    return f"{SYSTEM_PREFIX}tasks/{partition}"


def find_definition(catalog: catalog_pb2.Catalog, name: str) -> catalog_pb2.TaskDefinition:
    """Return the definition of a task, or of a pipeline's first stage. Raises UnknownTask."""
    if name in catalog.pipelines:
        name = catalog.pipelines[name].stages[0].task
    if name not in catalog.tasks:
        known = ", ".join(sorted([*catalog.tasks, *catalog.pipelines])[:20])
        advice = f"known tasks: {known}" if known else "start a worker with --app"
        raise UnknownTask(f"unknown task {name[:100]!r}; {advice}")
    return catalog.tasks[name]


def defines_all(catalog: catalog_pb2.Catalog, submissions: Iterable[task_pb2.TaskSubmission]) -> bool:
    """Return whether the catalog has every submitted name."""
    return all(name in catalog.tasks or name in catalog.pipelines for name in {each.name for each in submissions})


def batches(items: Iterable[T], size_bytes: Callable[[T], int]) -> Iterator[list[T]]:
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
