"""Load user state from a backup file into the shards that are waiting for it.

Only shards whose `restoring_from` names the backup are written, so a load cannot overwrite live data. Each shard opens
to clients as soon as it is complete. Imports are idempotent: to resume an interrupted load, run it again.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing

from coordinator.api import records
from coordinator.api.v1.state_pb2 import UserItems
from coordinator.cli.backup.file import BackupFile, Report, UserReader, ignore_progress
from coordinator.cli.backup.gaps import without_broken_tasks
from coordinator.client import ClusterClient
from coordinator.common.model import HASH_SPACE
from coordinator.common.model.errors import CoordinatorError, RefusalReason, Refused

SHARD_WAIT_S = 60.0
"""Time limit for each step. A new cluster first has to admit its workers and create the stores."""
HANDOFF_POLL_S = 0.1
BATCHES_IN_FLIGHT = 8
"""A batch has at most 256 keys. Sent one at a time, each would wait for its own fsync and round trip to the replicas.

No key is in two batches, so their order does not matter.
"""


class LoadInterrupted(CoordinatorError):
    """A shard could not be loaded. The shards before it are complete."""

    def __init__(self, problem: str) -> None:
        super().__init__(f"{problem}; resume with the same command")
        self.problem = problem


def load_user_state(
    client: ClusterClient, backup: BackupFile, report: Report = ignore_progress, *, shard_id: int | None = None
) -> tuple[int, int]:
    """Load the shards that are waiting for this backup, or only `shard_id`. Return the numbers of shards and keys.

    Raises:
        Refused: No shard is waiting for this backup.
        LoadInterrupted: The load was interrupted. Unfinished shards stay closed to clients.
    """
    backup.require_user_state()
    restoring = [shard for shard in client.shards.list().shards if shard.restoring_from]
    shards = [shard for shard in restoring if shard.restoring_from == backup.id and shard_id in (None, shard.id)]
    if not shards:
        advice = (
            f"shard {restoring[0].id} needs backup {restoring[0].restoring_from}"
            if restoring
            else "either the load has finished, or the masters were not restored with --user-state"
        )
        raise Refused(RefusalReason.PRECONDITION, f"no shard is waiting for backup {backup.id}; {advice}")
    keys = 0
    with closing(UserReader(backup)) as reader:
        for number, shard in enumerate(sorted(shards, key=lambda shard: shard.lo), 1):
            try:
                stored = reader.batches(shard.lo, shard.hi or HASH_SPACE)
                batches = (without_broken_tasks(batch, backup.gaps) for batch in stored)
                for count in _import_batches(client, shard, batches):
                    keys += count
                    report(f"loading user state: shard {number} of {len(shards)}, {keys} keys")
                _finish(client, shard)
            except CoordinatorError as error:
                raise LoadInterrupted(f"cannot load shard {shard.id} ({error})") from None
    return len(shards), keys


def _import_batches(client: ClusterClient, shard: records.Shard, batches: Iterable[list[UserItems]]) -> Iterator[int]:
    """Send several batches at once, and yield the number of keys in each when it is stored."""

    def send(users: list[UserItems]) -> int:
        client.internal.import_users(shard, users, timeout_s=SHARD_WAIT_S)
        return sum(len(page.items) for page in users)

    in_flight: deque[Future[int]] = deque()
    pool = ThreadPoolExecutor(BATCHES_IN_FLIGHT, thread_name_prefix="restore")
    try:
        for users in batches:
            if len(in_flight) == BATCHES_IN_FLIGHT:
                yield in_flight.popleft().result()
            in_flight.append(pool.submit(send, users))
        for sent in in_flight:
            yield sent.result()
    finally:
        pool.shutdown(wait=False)  # Ctrl-C must not wait for a stuck shard. Closing the client ends the calls.


def _finish(client: ClusterClient, shard: records.Shard) -> None:
    """Open a shard to clients, after any primary handoff in progress."""
    deadline_s = time.monotonic() + SHARD_WAIT_S
    while True:
        try:
            client.shards.finish_restore(shard)
            return
        except Refused as error:
            if error.reason is not RefusalReason.STALE or time.monotonic() > deadline_s:
                raise
        time.sleep(HANDOFF_POLL_S)
