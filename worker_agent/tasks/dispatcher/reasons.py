"""Explain why a ready task has not started. Pure."""

from __future__ import annotations

from coordinator.api.v1.catalog_pb2 import TASK_PRIORITY_P0 as P0
from coordinator.fleet.tasks.model import NO_INSTANCE_ADVICE
from worker_agent.tasks.dispatcher.entries import QueueEntry
from worker_agent.tasks.dispatcher.pool import Pool
from worker_agent.tasks.dispatcher.routing import unfit_reason
from worker_agent.tasks.dispatcher.wait_reason import WaitReason

INSTANCES_SHOWN_MAX = 5


def why_not_started(pool: Pool, entry: QueueEntry) -> WaitReason:
    """Return the first thing that keeps a ready task from a slot."""
    reason = pool.limits.hold_reason(entry) or _why_no_instance(pool, entry)
    if reason:
        return reason
    if not pool.admission.may_start(entry):
        return WaitReason.of(f"pool {pool.name} is starting tasks as fast as its workers can")
    if pool.limits.is_additional(entry) and pool.has_only_kept_slots(entry):
        return WaitReason.of("the remaining slots are kept for users who have nothing running")
    if entry.priority != P0 and pool.settings.reserved_slots and pool.routing.usable_for(entry).count_free_slots():
        return WaitReason.of("the remaining slots are reserved for P0")
    others = sum(lane.size for lane in pool.ready.lanes.values() if lane.priority <= entry.priority) - 1
    queued = f"other tasks queued at this priority or higher on its worker: {others}"
    return WaitReason.of(f"no free slot in pool {pool.name}", detail=queued)


def _why_no_instance(pool: Pool, entry: QueueEntry) -> WaitReason | None:
    """Return why no instance can take a task even with a free slot, or None."""
    if pool.routing.usable_for(entry).offers:
        return None
    candidates = [offer for offer in pool.routing.offers.values() if entry.name in offer.names]
    if entry.instance_id:
        candidates = [offer for offer in candidates if offer.instance.id == entry.instance_id]
        if not candidates:
            return WaitReason.of(
                f"its resident runs on {entry.instance_id}, which does not offer {entry.name} in pool {pool.name}"
            )
    if not candidates:
        return WaitReason.of(f"no instance in pool {pool.name} offers {entry.name}", detail=NO_INSTANCE_ADVICE)
    reasons = []
    for offer in candidates:
        reason = pool.routing.excluded_reason(offer) or unfit_reason(offer, entry) or "without the current release"
        reasons.append(f"{offer.instance.id}: {reason}")
    return WaitReason.of(f"no instance can take it: {reasons[0]}", detail="; ".join(reasons[1:INSTANCES_SHOWN_MAX]))
