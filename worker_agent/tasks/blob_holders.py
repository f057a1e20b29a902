"""Tell the blob collector which tasks no longer need their blobs."""

from __future__ import annotations

from collections.abc import Sequence

from coordinator.api.v1.blob_pb2 import BlobHolder
from coordinator.api.v1.state_pb2 import ScanRequest
from worker_agent.tasks.journal.collector import NO_RECORD, SETTLED_STATES, Queues
from worker_agent.tasks.journal.layout import Address, token_prefix
from worker_agent.tasks.journal.store import Journals
from worker_agent.tasks.timers.layout import OUTBOX


async def released_holders(queues: Queues, journals: Journals, holders: Sequence[BlobHolder]) -> list[int]:
    """Return the positions of the holders that have let go. Raises the errors of the state client."""
    states = await queues.states(holder.task_id for holder in holders)
    released = []
    for index, holder in enumerate(holders):
        if (state := states.get(holder.task_id)) == NO_RECORD:
            # The journal keeps the outcome for a caller, and brings back a record that a restore has lost.
            _, fence = await journals.head(address := Address.of(holder.task_id, holder.task_user))
            if not fence and not await _has_outbox(journals, address):
                released.append(index)
        elif holder.is_temporary and state in SETTLED_STATES:
            released.append(index)
    return released


async def _has_outbox(journals: Journals, address: Address) -> bool:
    """Return whether a task has delayed children that are not queued yet. It keeps their arguments until then."""
    prefix = OUTBOX + token_prefix(address.task_id)
    request = ScanRequest(user=address.owner, prefix=prefix, limit=1, keys_only=True, include_hidden=True)
    return bool((await journals.send(request)).items)
