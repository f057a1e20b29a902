"""Validate a submission against the catalog and turn it into a task record. Pure."""

from __future__ import annotations

import json
from collections.abc import Callable
from functools import lru_cache
from typing import Any, NoReturn

from coordinator.api.v1 import catalog_pb2, task_pb2
from coordinator.common.model import check_key
from coordinator.common.model.errors import InvalidArguments, InvalidRequest, PayloadTooLarge
from coordinator.common.model.keys import SYSTEM_PREFIX
from coordinator.common.model.options import DAY_S
from coordinator.features.tasks import model
from coordinator.features.tasks.settings import TaskSettings

DURATION_S_MAX = 366 * DAY_S
METADATA_BYTES_MAX = 32 << 10
_LIMITS = {"delay_s": DURATION_S_MAX, "deadline_s": DURATION_S_MAX, "timeout_s": DURATION_S_MAX, "attempts_max": 1000}


def admit(
    submission: task_pb2.TaskSubmission,
    partition: str,
    catalog: catalog_pb2.Catalog,
    settings: TaskSettings,
    now_ms: int,
) -> task_pb2.Task:
    """Return the waiting task for a submission. Raises InvalidRequest or one of its subclasses."""
    definition = model.find_definition(catalog, submission.name)
    if model.task_partition(submission.id) != partition:
        raise InvalidRequest(f"task {submission.id} does not belong to {partition}; leave `partition` empty")
    _check_options(submission, definition)
    _check_arguments(submission, definition, settings.payload_bytes_max)
    position = None
    if submission.HasField("pipeline"):
        position = submission.pipeline
        if position.stage >= len(position.definition.stages):
            raise InvalidRequest(f"the pipeline has no stage {position.stage}; leave `pipeline` unset")
    elif submission.name in catalog.pipelines:
        position = task_pb2.PipelinePosition(
            definition=catalog.pipelines[submission.name],
            attempts_max=submission.attempts_max,
            timeout_s=submission.timeout_s,
        )
    inherited = (position.definition.priority if position else None) or definition.priority
    priority = max(submission.priority or inherited or model.DEFAULT_PRIORITY, submission.priority_max)
    if priority not in model.CLASSES:
        raise InvalidRequest(f"invalid priority {priority}; use P0 to P6")
    lifetime_s = submission.deadline_s or submission.delay_s + model.CLASSES[priority].ttl_s
    return task_pb2.Task(
        id=submission.id,
        name=definition.name,
        user=submission.user,
        pool=model.split_partition(partition)[0],
        priority=priority,
        priority_max=submission.priority_max,
        state=task_pb2.TASK_STATE_WAITING,
        arguments=submission.arguments or "{}",
        attempts_max=submission.attempts_max or definition.attempts_max or settings.attempts_max,
        timeout_s=submission.timeout_s or definition.timeout_s or settings.timeout_s,
        serial=definition.serial,
        submitted_unix_ms=now_ms,
        run_unix_ms=now_ms,
        is_keyed=bool(submission.idempotency_key),
        caller_id=submission.caller_id,
        due_unix_ms=now_ms + round(submission.delay_s * 1000),
        expires_unix_ms=now_ms + round(lifetime_s * 1000),
        has_deadline=submission.deadline_s > 0,
        trace_context=submission.trace_context or None,
        parent_id=submission.parent_id,
        pipeline=position,
    )


def _check_options(submission: task_pb2.TaskSubmission, definition: catalog_pb2.TaskDefinition) -> None:
    for name, limit in _LIMITS.items():
        if not 0 <= (value := getattr(submission, name)) <= limit:
            raise InvalidRequest(f"{name} is {value:g}; use 0 to {limit}")
    if 0 < submission.deadline_s <= submission.delay_s:
        raise InvalidRequest(f"deadline_s is {submission.deadline_s:g}; use more than delay_s ({submission.delay_s:g})")
    if submission.user.startswith(SYSTEM_PREFIX):
        raise InvalidRequest(f"user {submission.user[:40]!r} starts with a reserved prefix; use another name")
    if submission.user:
        check_key(submission.user, "user")
    elif definition.serial:
        raise InvalidRequest(f"task {definition.name} runs serially per user; submit it with a user")


def _check_arguments(
    submission: task_pb2.TaskSubmission, definition: catalog_pb2.TaskDefinition, bytes_max: int
) -> None:
    name, text = definition.name, submission.arguments or "{}"
    if (size := len(text.encode())) > bytes_max:
        raise PayloadTooLarge(
            f"the arguments of {name} have {size} bytes, but tasks.payload_bytes_max is {bytes_max}; "
            "pass a reference to the data instead"
        )
    if submission.ByteSize() - size > METADATA_BYTES_MAX:
        raise PayloadTooLarge(f"the idempotency key and trace context exceed {METADATA_BYTES_MAX} bytes; shorten them")
    try:
        arguments = _DECODER.decode(text)
        if not isinstance(arguments, dict):
            raise ValueError("expected a JSON object")
        if definition.arguments_schema:
            _compile(definition.arguments_schema)(arguments)
    except (ValueError, RecursionError) as error:
        path = ".".join(map(str, getattr(error, "instance_path", ())))
        problem = f"{path}{': ' if path else ''}{getattr(error, 'message', error)}"
        # A message quotes the offending value, which may be large, before it names the problem.
        problem = problem if len(problem) <= 300 else f"{problem[:150]}...{problem[-150:]}"
        raise InvalidArguments(f"invalid arguments for {name}: {problem}") from None


def _reject_constant(name: str) -> NoReturn:
    raise ValueError(f"{name} is not valid JSON")


_DECODER = json.JSONDecoder(parse_constant=_reject_constant)


def _reject_reference(uri: str) -> NoReturn:
    raise ValueError(f"external schema reference {uri}")


@lru_cache(1024)
def _compile(schema: str) -> Callable[[Any], None]:
    """Return a function that raises ValueError for arguments that do not match a JSON Schema."""
    import jsonschema_rs  # Only workers that host a dispatcher need it.

    try:
        return jsonschema_rs.validator_for(json.loads(schema), retriever=_reject_reference).validate
    except (ValueError, jsonschema_rs.ReferencingError):
        # For example, a pattern in Python's regex dialect. The handler process validates the arguments again.
        return lambda _: None
