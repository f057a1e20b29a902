"""The Python client. It finds the cluster, follows the leader and retries when that is safe.

    with connect() as cluster:
        cluster.state.put("ann", "name", b"Ann")
        print(cluster.nodes.list())

`connect_async()` offers the same methods as coroutines.
"""

from coordinator.client.client import AsyncClusterClient, ClusterClient, connect, connect_async
from coordinator.client.state import AsyncStateClient, StateClient
from coordinator.common.rpc.masters import LINEARIZABLE, STALE, Consistency
from coordinator.common.rpc.state.types import (
    Delete,
    Entries,
    Entry,
    Page,
    Put,
    Read,
    Scan,
    UserDescription,
    Write,
    Written,
)
from coordinator.common.tls.credentials import load_credentials

__all__ = [
    "LINEARIZABLE",
    "STALE",
    "AsyncClusterClient",
    "AsyncStateClient",
    "ClusterClient",
    "Consistency",
    "Delete",
    "Entries",
    "Entry",
    "Page",
    "Put",
    "Read",
    "Scan",
    "StateClient",
    "UserDescription",
    "Write",
    "Written",
    "connect",
    "connect_async",
    "load_credentials",
]
