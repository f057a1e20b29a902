"""The replicated bottlenecks and remediations. Rows are protobuf messages and must not be modified.

Invariant: an action, its cooldown and its event are one log entry. A retry or a new leader can therefore neither repeat
an action within its cooldown nor leave one unrecorded.
"""

from __future__ import annotations

from copy import copy

from coordinator.api.v1.bottleneck_types_pb2 import ActiveBottleneck, Remediate, Remediation, SetBottleneck
from coordinator.api.v1.catalog_pb2 import AppInstance
from coordinator.common.model.errors import RefusalReason, Refused
from coordinator.core.machine.draft import Draft
from coordinator.core.machine.feature import MachinePart
from coordinator.core.machine.state import RowChanged, State
from coordinator.core.machine.table import Table
from coordinator.fleet.scaling.autoscaling.machine import scale_pool
from coordinator.fleet.scaling.provisioning.machine import mark_for_replacement
from coordinator.fleet.tasks.catalog import INSTANCES

SCALE_OUT, RESTART, TUNE_CACHE = "scale_out", "restart", "tune_cache"


class BottleneckChanged(RowChanged[ActiveBottleneck | Remediation]):
    """A bottleneck or remediation was created, updated or deleted."""


BOTTLENECKS = Table[tuple[str, str], ActiveBottleneck](
    "bottlenecks", lambda row: (row.signature, row.subject), copy, copy, BottleneckChanged
)
REMEDIATIONS = Table[tuple[str, str], Remediation](
    "remediations", lambda row: (row.action, row.target), copy, copy, BottleneckChanged
)


def is_cooling_down(source: State | Draft, command: Remediate, now_ms: int) -> bool:
    """Return whether the same action was taken too recently. A dry run does not delay a real action."""
    last = REMEDIATIONS.of(source).get(REMEDIATIONS.key(command.remediation))
    if last is None or (last.is_dry_run and not command.remediation.is_dry_run):
        return False
    return max(0, now_ms - last.at_unix_ms) < command.cooldown_ms


def _set_bottleneck(draft: Draft, command: SetBottleneck) -> None:
    key = signature, subject = command.signature, command.subject
    if command.is_active == (key in BOTTLENECKS.of(draft)):
        return
    if command.is_active:
        BOTTLENECKS.put(draft, ActiveBottleneck(signature=signature, subject=subject, since_unix_ms=draft.time_ms))
    else:
        BOTTLENECKS.delete(draft, key)
    change = "detected" if command.is_active else "cleared"
    draft.record("bottleneck", subject, f"{signature} {change} on {subject}: {command.evidence}")


def _remediate(draft: Draft, command: Remediate) -> None:
    row = copy(command.remediation)
    if is_cooling_down(draft, command, draft.time_ms):
        raise Refused(RefusalReason.STALE, f"{row.action} of {row.target} is in its cooldown; decide again later")
    row.at_unix_ms = draft.time_ms
    REMEDIATIONS.put(draft, row)
    draft.record("remediation", row.target, ("dry run: " if row.is_dry_run else "") + row.description)
    if row.is_dry_run:
        return
    match command.WhichOneof("effect"):
        case "scale_pool":
            scale_pool(draft, command.scale_pool)
        case "replace_instance":
            mark_for_replacement(draft, command.replace_instance)
        case "restart_handlers":
            instance = _copy_instance(draft, command.restart_handlers)
            instance.restart_unix_ms = draft.time_ms
            INSTANCES.put(draft, instance)
        case "cache_switches":
            instance = _copy_instance(draft, row.target)
            instance.cache_switches.CopyFrom(command.cache_switches)
            INSTANCES.put(draft, instance)
        case _:
            raise Refused(RefusalReason.INVALID, f"{row.action} of {row.target} has no effect")


def _copy_instance(draft: Draft, node_id: str) -> AppInstance:
    if (instance := INSTANCES.of(draft).get(node_id)) is None:
        raise Refused(RefusalReason.NOT_FOUND, f"worker {node_id} runs no application")
    return copy(instance)


def _forget_workers(draft: Draft) -> None:
    for table in PART.tables:
        for key in sorted(table.of(draft)):
            table.delete(draft, key)


PART: MachinePart = MachinePart(
    handlers={1: {"set_bottleneck": _set_bottleneck, "remediate": _remediate}},
    tables=[BOTTLENECKS, REMEDIATIONS],
    on_node_removed=lambda draft, node_id: REMEDIATIONS.delete(draft, (TUNE_CACHE, node_id)),
    forget_workers=_forget_workers,
)
