"""The replicated keys. The row is a protobuf message and must not be modified or logged."""

from __future__ import annotations

from copy import copy

from coordinator.api.v1.keys_pb2 import AddSecretsKey, ClusterKeys, UpdateClusterKeys
from coordinator.common.model.errors import RefusalReason, Refused
from coordinator.core.machine.draft import Draft
from coordinator.core.machine.feature import MachinePart
from coordinator.core.machine.state import RowChanged, State
from coordinator.core.machine.table import Table

KEY_BYTES = 32
ROTATION_DELAY_MS = 60_000
"""Every shard worker has this long to fetch a new grant key before any of them signs with it."""
GRANT_KEYS_MAX = 100
SECRETS_KEYS_MAX = 10_000
"""A secret's row has two bytes for the number of its key."""


class KeysChanged(RowChanged[ClusterKeys]):
    """The keys were created or rotated."""


CLUSTER_KEYS = Table[str, ClusterKeys]("cluster_keys", lambda row: "", copy, copy, KeysChanged)
"""Has at most one row."""


def current_keys(state: State) -> ClusterKeys | None:
    """Return the keys, or None if they must be created or rotated first."""
    keys = CLUSTER_KEYS.of(state).get("")
    return None if keys is None or keys.is_exposed else keys


def expose_grant_key(draft: Draft) -> None:
    """Request a new grant key, because a daemon that knows the current one is no longer trusted."""
    if keys := copy(CLUSTER_KEYS.of(draft).get("")):
        keys.is_exposed = True
        CLUSTER_KEYS.put(draft, keys)


def _update_keys(draft: Draft, command: UpdateClusterKeys) -> None:
    if {len(command.task_id_key), len(command.grant_key)} != {KEY_BYTES}:
        raise Refused(RefusalReason.INVALID, f"a cluster key must have {KEY_BYTES} bytes")
    before = CLUSTER_KEYS.of(draft).get("")
    if before is None:
        keys = ClusterKeys(task_id_key=command.task_id_key)
        keys.grant_keys.add(secret=command.grant_key)
    elif before.is_exposed:
        start_ms = draft.time_ms + ROTATION_DELAY_MS
        live = [key for key in before.grant_keys if not 0 < key.expires_unix_ms <= draft.time_ms]
        keys = ClusterKeys(
            task_id_key=before.task_id_key, grant_keys=live[1 - GRANT_KEYS_MAX :], secrets_keys=before.secrets_keys
        )
        keys.grant_keys[-1].expires_unix_ms = start_ms + command.grant_ttl_ms
        keys.grant_keys.add(secret=command.grant_key, signs_from_unix_ms=start_ms)
    else:
        return
    CLUSTER_KEYS.put(draft, keys)


def _add_secrets_key(draft: Draft, command: AddSecretsKey) -> None:
    if len(command.secret) != KEY_BYTES:
        raise Refused(RefusalReason.INVALID, f"a cluster key must have {KEY_BYTES} bytes")
    keys = copy(CLUSTER_KEYS.of(draft).get(""))
    if keys is None:
        raise Refused(RefusalReason.PRECONDITION, "the cluster has no keys yet; start a worker first")
    if len(keys.secrets_keys) >= SECRETS_KEYS_MAX:
        raise Refused(RefusalReason.PRECONDITION, f"the secrets' key can be rotated only {SECRETS_KEYS_MAX} times")
    keys.secrets_keys.append(command.secret)
    CLUSTER_KEYS.put(draft, keys)


PART = MachinePart(
    handlers={1: {"update_cluster_keys": _update_keys, "add_secrets_key": _add_secrets_key}}, tables=(CLUSTER_KEYS,)
)
