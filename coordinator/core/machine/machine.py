"""The replicated state machine: (state, command, index, time) -> transition. Deterministic, and no I/O.

Every master applies the same entries in the same order, so results must depend only on the arguments: no clock, no
randomness, no iteration over a set. Time is the highest timestamp of any entry so far and never decreases. A refused
command changes only the index, the time and the result cache. A repeated request id returns the cached result, which
gives retrying clients exactly-once semantics. The cache is bounded by RESULTS_KEPT and RESULT_AGE_MS_MAX.
A command is refused if its API request (`Command.origin`) reuses the request id of a different request.

A batch applies its commands in order, at one index and time. Refusals, deduplication and errors work per command; a
batch adds no guarantees. Retrying it is therefore as safe as its commands' request ids make it. A batch has no request
id, because its cached result could be a thousand times the usual size.

A bug in a handler is logged and becomes a refusal. Raising would stop every master at the same entry forever. The
exception is UpgradeRequired, for a command or cluster version from a newer release. Newer masters apply that entry, so
this one must stop or its state would diverge. The replicated cluster version keeps such commands out of the log until
every daemon supports them.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from dataclasses import replace
from functools import cache

from google.protobuf.message import DecodeError
from google.protobuf.unknown_fields import UnknownFieldSet

from coordinator.api.v1 import command_pb2
from coordinator.common.model import LogRecord, WallMs
from coordinator.common.model.cluster_version import CLUSTER_VERSION
from coordinator.common.model.errors import RefusalReason, Refused, UpgradeRequired, reused_request_id
from coordinator.core.machine import failover, masters, moves, nodes, ranges, recovery, restoring, split_merge
from coordinator.core.machine.draft import Draft
from coordinator.core.machine.feature import Handler, MachinePart, machine_parts
from coordinator.core.machine.replica_count import follow_workers
from coordinator.core.machine.state import CachedResult, Change, State, Transition

logger = logging.getLogger(__name__)

RESULTS_KEPT = 65_536
"""Maximum number of command results that are cached by request id to deduplicate retries.

That is 13 s at 5,000 commands per second, which exceeds both the default client timeout and peak throughput.
"""
RESULT_AGE_MS_MAX = 600_000
EVICTIONS_PER_COMMAND_MAX = 1_000
"""Results evicted per command. After an idle period the whole cache may have expired, and evicting it at once would
stall the masters for 0.25 s.
"""
REQUEST_ID_LENGTH_MAX = 200
BATCH_COMMANDS_MAX = 1_000
"""Maximum number of commands in one batch, which is one log entry.

Applying an entry blocks the event loop. At 70 to 160 us per command, a full batch takes at most 160 ms, which is less
than the shortest election timeout.
"""


def _barrier(draft: Draft, command: command_pb2.Barrier) -> None:
    """Apply a barrier, which changes nothing. A master commits one to learn that its state is up to date."""


def _set_cluster_version(draft: Draft, command: command_pb2.SetClusterVersion) -> None:
    """Raise the cluster version. It never decreases."""
    require_supported(command.version)
    if command.version > draft.cluster_version:
        draft.record(
            "cluster", draft.cluster_id, f"cluster version raised from {draft.cluster_version} to {command.version}"
        )
        draft.cluster_version = command.version


_VERSION_1: dict[str, Handler] = {
    "set_cluster_version": _set_cluster_version,
    "bootstrap_cluster": ranges.bootstrap_cluster,
    "change_settings": ranges.change_settings,
    "barrier": _barrier,
    "register_node": nodes.register_node,
    "activate_node": nodes.activate_node,
    "suspect_node": nodes.suspect_node,
    "expire_node": nodes.expire_node,
    "drain_node": nodes.drain_node,
    "undrain_node": nodes.undrain_node,
    "set_node_weight": nodes.set_node_weight,
    "set_node_slow": nodes.set_node_slow,
    "leave_node": nodes.leave_node,
    "remove_node": nodes.remove_node,
    "assign_shards": moves.assign_shards,
    "start_move": moves.start_move,
    "start_moves": moves.start_moves,
    "promote_replica": moves.promote_replica,
    "cut_over": moves.cut_over,
    "remove_replica": moves.remove_replica,
    "abort_move": moves.abort_move,
    "split_shard": split_merge.split_shard,
    "merge_shards": split_merge.merge_shards,
    "finish_split_merge": split_merge.finish_split_merge,
    "finish_restore": restoring.finish_restore,
    "initialize_shards": moves.initialize_shards,
    "drop_replica": failover.drop_replica,
    "release_shard": failover.release_shard,
    "recover_shard": recovery.recover_shard,
    "record_forks": recovery.record_forks,
    "admit_master": masters.admit_master,
    "set_members": masters.set_members,
}
_VERSION_2: dict[str, Handler] = {"set_node_stopping": nodes.set_node_stopping}
_CORE = MachinePart(handlers={1: _VERSION_1, 2: _VERSION_2})


@cache
def handlers() -> Mapping[str, tuple[int, Handler]]:
    """Return (required cluster version, handler) for every operation except `batch`."""
    return {
        operation: (version, handler)
        for part in (_CORE, *machine_parts())
        for version, introduced in part.handlers.items()
        for operation, handler in introduced.items()
    }


def supported_version() -> int:
    """Return the highest cluster version that this software can apply."""
    return CLUSTER_VERSION


def require_supported(version: int) -> None:
    """Raise UpgradeRequired if this software is too old for a cluster version."""
    if version > supported_version():
        raise UpgradeRequired(
            f"the cluster version is {version}, but this software supports up to {supported_version()}; "
            "install a newer release"
        )


def refusal_if_disabled(command: command_pb2.Command, cluster_version: int) -> Refused | None:
    """Return a refusal if the command needs a higher cluster version.

    Call this before proposing: once the command is in the log, it stops every master that does not know it.
    """
    operation = command.WhichOneof("operation") or ""
    required, _ = handlers().get(operation, (0, None))
    if required <= cluster_version:
        return None
    return _version_refusal(operation, required, cluster_version)


def _version_refusal(operation: str, required: int, cluster_version: int) -> Refused:
    return Refused(
        RefusalReason.PRECONDITION,
        f"{operation} needs cluster version {required}, but the cluster is at version {cluster_version}; "
        "upgrade every master and worker, and start every master (see `clusterctl status`)",
    )


def apply_bytes(state: State, payload: bytes, index: int, time_ms: WallMs) -> Transition:
    """Apply a serialized log entry. An undecodable entry is refused."""
    try:
        command = command_pb2.Command.FromString(payload)
    except DecodeError:
        time_ms = max(state.time_ms, time_ms)
        result = _refusal(Refused(RefusalReason.INVALID, "the log entry is not a valid command"))
        return Transition(replace(state, index=index, time_ms=time_ms), result)
    return apply(state, command, index, time_ms)


def apply(state: State, command: command_pb2.Command, index: int, time_ms: WallMs) -> Transition:
    """Apply `command` at log position `index`, and return the new state, the result and the changes.

    `index` must exceed that of every earlier entry. `time_ms` is the proposing leader's wall clock. Raises only
    UpgradeRequired.
    """
    time_ms = max(state.time_ms, time_ms)
    if command.WhichOneof("operation") == "batch":
        return _apply_batch(state, command, index, time_ms)
    draft, result = _apply_one(state, command, index, time_ms, command.cause)
    return Transition(draft.finish(), result, tuple(draft.changes), tuple(draft.records))


def _apply_batch(state: State, command: command_pb2.Command, index: int, time_ms: WallMs) -> Transition:
    """Apply a batch's commands in order. A malformed batch is refused as a whole."""
    commands = command.batch.commands
    if not 1 <= len(commands) <= BATCH_COMMANDS_MAX:
        problem = f"invalid batch of {len(commands)} commands; use 1 to {BATCH_COMMANDS_MAX}"
    elif any(inner.WhichOneof("operation") == "batch" for inner in commands):
        problem = "batches cannot be nested; put the commands into the outer batch"
    elif command.request_id:
        problem = "a batch cannot have a request id; set one on each command instead"
    else:
        results: list[command_pb2.CommandResult] = []
        changes: list[Change] = []
        records: list[LogRecord] = []
        draft = Draft(state, index, time_ms, command.cause)
        for inner in commands:
            draft, result = _apply_one(draft, inner, index, time_ms, inner.cause or command.cause)
            results.append(result)
            changes += draft.changes
            records += draft.records
        applied = command_pb2.Applied(index=index, results=results)
        return Transition(draft.finish(), command_pb2.CommandResult(applied=applied), tuple(changes), tuple(records))
    return Transition(replace(state, index=index, time_ms=time_ms), _refusal(Refused(RefusalReason.INVALID, problem)))


def _apply_one(
    before: State | Draft, command: command_pb2.Command, index: int, time_ms: WallMs, cause: str
) -> tuple[Draft, command_pb2.CommandResult]:
    """Apply one non-batch command and return its draft and result. `time_ms` must not precede the state's time."""
    draft = Draft(before, index, time_ms, cause)
    origin = command.origin if command.HasField("origin") else None
    first_use = before.results.get(origin.request_id) if origin else None
    if origin and first_use and first_use.conflicts_with(origin):
        return draft, _refusal(reused_request_id(origin.request_id))
    cached = before.results.get(command.request_id) if command.request_id else None
    if cached is not None:
        return draft, cached.result
    try:
        _run(draft, command)
        result = command_pb2.CommandResult()
        applied = result.applied  # Fill in place, because the constructor would copy the message.
        applied.index = index
        applied.created_ids.extend(draft.created_ids)
        applied.scheduled_at_unix_ms = draft.scheduled_at_ms
        applied.move_id = draft.started_move_id
    except Refused as refusal:
        draft = Draft(before, index, time_ms, cause)
        result = _refusal(refusal)
    except UpgradeRequired:
        raise
    except Exception as error:
        logger.exception("the handler of %s failed at index %d", command.WhichOneof("operation"), index)
        draft = Draft(before, index, time_ms, cause)
        result = _refusal(Refused(RefusalReason.PRECONDITION, f"internal error, please report it: {error!r}"))
    if origin and not first_use:
        _cache_result(draft, origin.request_id, result, origin.fingerprint)
    # The only command of a request has that request's id.
    if 0 < len(command.request_id) <= REQUEST_ID_LENGTH_MAX and command.request_id not in draft.results:
        _cache_result(draft, command.request_id, result)
    return draft, result


def _run(draft: Draft, command: command_pb2.Command) -> None:
    if len(command.request_id) > REQUEST_ID_LENGTH_MAX:
        raise Refused(
            RefusalReason.INVALID,
            f"the request id has {len(command.request_id)} characters; use at most {REQUEST_ID_LENGTH_MAX}",
        )
    operation = command.WhichOneof("operation")
    known = handlers().get(operation or "")
    if known is None:
        # Protobuf parses an operation from a newer release as an unknown field.
        fields = UnknownFieldSet(command)
        if operation or len(fields):
            unknown = operation or f"field {fields[0].field_number}"
            raise UpgradeRequired(f"unknown command ({unknown}); install a newer release")
        raise Refused(RefusalReason.INVALID, "the command has no operation")
    version, handler = known
    if version > draft.cluster_version:
        raise _version_refusal(operation or "", version, draft.cluster_version)
    nodes_before = draft.nodes
    handler(draft, getattr(command, operation or ""))
    if draft.nodes is not nodes_before:
        for part in machine_parts():
            part.on_nodes_changed(draft)
    if draft.settings.replicas_max:
        follow_workers(draft)


def _refusal(refusal: Refused) -> command_pb2.CommandResult:
    code = command_pb2.RefusalCode.ValueType(refusal.reason.value)
    message = command_pb2.Refusal(code=code, message=str(refusal), is_busy=refusal.is_busy)
    return command_pb2.CommandResult(refusal=message)


def _cache_result(draft: Draft, request_id: str, result: command_pb2.CommandResult, fingerprint: bytes = b"") -> None:
    """Cache a result, and evict the oldest results that exceed the count or age limit."""
    results = draft.results.set(request_id, CachedResult(request_id, draft.index, draft.time_ms, result, fingerprint))
    order = draft.result_order.set(draft.next_result_position, request_id)
    next_position = draft.next_result_position + 1
    for _ in range(EVICTIONS_PER_COMMAND_MAX):
        oldest = next_position - len(order)
        kept = results[order[oldest]]
        if len(order) <= RESULTS_KEPT and draft.time_ms - kept.at_ms <= RESULT_AGE_MS_MAX:
            break
        results = results.delete(kept.request_id)
        order = order.delete(oldest)
    draft.results, draft.result_order, draft.next_result_position = results, order, next_position
