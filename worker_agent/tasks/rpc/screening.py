"""Tell a router which turns are not worth submitting. See coordinator/fleet/tasks/screening.py.

Invariant: a turn is refused only if its current owner knows that it is new. In any doubt it passes, and its submission
then gets the full answer.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Container, Sequence
from contextlib import suppress

from coordinator.api.v1.task_pb2 import TaskSubmission
from coordinator.common.model.errors import CoordinatorError
from coordinator.common.model.keys import key_hash
from coordinator.fleet.tasks import model
from worker_agent.tasks.dispatcher.entries import QueueEntry
from worker_agent.tasks.owner.driver import Driver
from worker_agent.tasks.rpc.callers import Caller


def screen_turns(
    driver: Driver,
    turns: Sequence[TaskSubmission],
    callers: Sequence[Caller | CoordinatorError],
    waiting_ids: Container[str],
) -> list[float]:
    """Return, for each turn, the seconds after which to retry if it is refused, or 0 if it may be submitted.

    Call this function through `Driver.apply`.
    """
    positions_by_pool = defaultdict[str, dict[QueueEntry, int]](dict)
    for position, (turn, caller) in enumerate(zip(turns, callers, strict=True)):
        with suppress(CoordinatorError):
            entry = _describe_if_new(driver, turn, caller) if isinstance(caller, Caller) else None
            if entry and entry.id not in waiting_ids:
                positions_by_pool[entry.pool][entry] = position

    retry_after_s = [0.0] * len(turns)
    for pool, positions in positions_by_pool.items():
        refusals = driver.node.dispatcher.pool(pool).admission.screen(list(positions))
        for entry, refusal in refusals.items():
            retry_after_s[positions[entry]] = refusal.retry_after_s
    return retry_after_s


def _describe_if_new(driver: Driver, turn: TaskSubmission, caller: Caller) -> QueueEntry | None:
    """Return the queue entry that a turn would get, or None unless it is certain to need admission on this worker.

    Raises CoordinatorError if the turn is invalid.
    """
    context = driver.node.context
    caller.restrict(turn, context.catalog, context.settings)
    tenant_name = model.tenant_of(turn)
    owner = driver.node.owner_at(key_hash(tenant_name))
    if owner is None or not driver.tenures[owner].storage.may_read():
        return None
    tenant = owner.tenant(tenant_name)
    caller.check_access(tenant)
    turn.id = model.new_task_id(turn, context.grants.keys().task_id_key, tenant.generation.number)
    return owner.acceptance.describe_new_turn(turn)
