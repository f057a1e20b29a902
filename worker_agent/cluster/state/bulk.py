"""Operations on all users of a shard: listing, and import from a backup."""

from __future__ import annotations

from coordinator.api.v1 import replication_pb2, state_pb2
from coordinator.common.model import HASH_SPACE, check_key, key_hash
from coordinator.common.model.errors import InvalidRequest, NotPrimary, RefusalReason, Refused
from coordinator.common.model.keys import SYSTEM_PREFIX, is_reserved
from worker_agent.cluster.state import writes
from worker_agent.cluster.state.export import BATCH_ITEMS
from worker_agent.cluster.state.interface import HostedShard
from worker_agent.cluster.storage.interface import Reader

LIST_USERS_MAX = 1_000
IMPORT_BYTES_MAX = writes.READ_BYTES_MAX + (2 << 20)
"""Maximum size of an import request.

It fits the largest export batch: an almost full batch plus one scan page with its keys.
"""


def list_users(request: state_pb2.ListUsersRequest, reader: Reader, hi: int) -> state_pb2.ListUsersResponse:
    """Return a page of users from a shard whose range ends before `hi`, and the request for the next page."""
    if request.limit > LIST_USERS_MAX:
        raise InvalidRequest(f"page size {request.limit} is too large; use at most {LIST_USERS_MAX}")
    limit = request.limit or LIST_USERS_MAX
    users = reader.users(request.after_user, limit, request.from_hash)
    following = None
    if len(users) == limit:
        following = state_pb2.ListUsersRequest(from_hash=key_hash(users[-1]), after_user=users[-1], limit=limit)
    elif hi < HASH_SPACE:
        following = state_pb2.ListUsersRequest(from_hash=hi, limit=limit)
    listed = [user for user in users if not is_reserved(user) and min(reader.keys(user, 1), default="") < SYSTEM_PREFIX]
    return state_pb2.ListUsersResponse(users=listed, next=following)


def check_import(request: state_pb2.ImportUsersRequest, shard: HostedShard) -> None:
    """Validate an import.

    Per-user limits are not applied: a restore must not drop data because the new cluster has lower limits.

    Raises:
        NotPrimary: This worker's assignment has a different shard for the range.
        Refused: The shard is not being restored from this backup.
        InvalidRequest: The batch is too large, or has a user from another shard.
    """
    if shard.shard_id != request.shard_id:
        raise NotPrimary(f"the key range of shard {request.shard_id} belongs to shard {shard.shard_id} on this worker")
    if not shard.restoring_from or shard.restoring_from != request.backup_id:
        raise Refused(
            RefusalReason.PRECONDITION,
            f"shard {shard.shard_id} is not being restored from backup {request.backup_id}; see `clusterctl status`",
        )
    if len(request.users) > BATCH_ITEMS or request.ByteSize() > IMPORT_BYTES_MAX:
        raise InvalidRequest(f"import batch too large; send at most {BATCH_ITEMS} users and {IMPORT_BYTES_MAX} bytes")
    for page in request.users:
        if not shard.lo <= key_hash(page.user) < shard.hi:
            raise InvalidRequest(f"user {page.user!r} does not belong to shard {shard.shard_id}")


def import_payloads(request: state_pb2.ImportUsersRequest, shard: HostedShard) -> list[bytes]:
    """Return an import's log payloads. Raises like `check_import`, or InvalidRequest for an invalid key."""
    check_import(request, shard)
    payloads = []
    for page in request.users:
        record = replication_pb2.Effects(user=page.user)
        for item in page.items:
            if not page.user.startswith(SYSTEM_PREFIX):  # The ledger's keys contain a user's id, so they can be longer.
                check_key(item.key)
            record.effects.add(key=item.key, value=item.value)
        payloads.append(record.SerializeToString())
    return payloads
