"""Grants with fixed keys."""

from coordinator.api.v1.keys_pb2 import ClusterKeys, GrantKey
from coordinator.common.model import Clock
from coordinator.features.auth.keys.grants import Grants

KEYS = ClusterKeys(task_id_key=b"t" * 32, grant_keys=[GrantKey(secret=b"g" * 32)])


def make_grants(clock: Clock) -> Grants:
    """Return an issuer for the default lease."""
    return Grants(lambda: KEYS, clock, 10.0)
