"""Store the claim of a waiting task before it has a slot, so that it can start without a commit. No I/O.

A *claim ahead* is an attempt's id in the row of a task that is still WAITING, with its *candidates*: the instances to
which the owner may send that attempt at any time. ../../dispatcher/lookahead.py chooses the tasks.

1. An assignment is sent only if a durable row has its id, and names its instance as the holder or as a candidate.
2. The row that says RUNNING follows the assignment. All else that the attempt causes waits for it, even live output.
3. A new owner cannot tell whether the task has started, so `Leases.search` asks the candidates in turn, all within
   one lease. An instance that holds the attempt need not wait for its turn, because it lists the attempt as a stray.
4. If all candidates deny it, the task waits again, as if it had never been claimed. If one cannot answer, the attempt
   is lost, although it may not have started. So no two runs have the same number, and a task that takes down its
   instance and its owner together uses up its attempts like any other.
5. A task with a single attempt is never claimed ahead. Its handler may refuse to work in what looks like a second run.
"""

from __future__ import annotations

from random import Random

from coordinator.api.v1.journal_pb2 import TaskRow
from coordinator.common.model.keys import SUSPENDED_KEY
from worker_agent.tasks.dispatcher.instances import Offer
from worker_agent.tasks.owner.context import OwnerContext
from worker_agent.tasks.owner.store.live import LiveTask
from worker_agent.tasks.owner.store.rows import LIVE, token_of
from worker_agent.tasks.owner.store.table import TaskTable

CLAIMS_AHEAD_VERSION = 3
"""The first cluster version with claims ahead. An older owner would start such a task a second time."""


def new_attempt_id(rng: Random) -> int:
    """Return a random id for an attempt. It is never 0, which stands for none."""
    return rng.getrandbits(63) + 1


def claim_ahead(entry: LiveTask, *, context: OwnerContext, table: TaskTable) -> None:
    """Store a claim ahead for a ready task, if it is a plain task that has never run."""
    # The start of any other task concerns further rows, or rights that depend on its instance.
    is_plain = not (entry.has_run or entry.line or entry.stage or entry.is_resident or entry.instance_id)
    if not is_plain or context.cluster_version() < CLAIMS_AHEAD_VERSION:
        return
    offers = context.dispatcher.pools[entry.pool].routing.usable_for(entry).offers
    instances = [offer.instance for offer in offers if offer.status.slots]
    row = table.row_of(entry)
    if not instances or row.task.thread or row.task.attempts_max == 1:
        return
    row.task.pool = entry.pool
    row.attempt_id = new_attempt_id(context.dispatcher.rng)
    for instance in instances:
        row.candidates.add(instance_id=instance.id, incarnation=instance.incarnation, address=instance.address)
    table.store(entry.tenant, row)


def may_start_at_once(entry: LiveTask, row: TaskRow, offer: Offer) -> bool:
    """Return whether a task's claim ahead lets its owner send the assignment to an instance now."""
    tenant = entry.tenant
    # A pending write is the claim itself, a signal that the assignment would reveal, or the end of a suspension.
    if tenant.is_pending(LIVE + token_of(entry.id)) or tenant.is_pending(SUSPENDED_KEY):
        return False
    if row.task.pool != entry.pool or entry.instance_id or offer.status.is_draining:
        return False
    instance = offer.instance
    for candidate in row.candidates:
        if candidate.instance_id == instance.id and candidate.incarnation == instance.incarnation:
            # The claim may be old, and a new owner may have given it up since.
            return tenant.shard.may_read()
    return False
