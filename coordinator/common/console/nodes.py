"""Look up a worker that a command names."""

from coordinator.api import records
from coordinator.common.model.errors import RefusalReason, Refused
from coordinator.common.rpc.admin import AdminClient


def get_node(client: AdminClient, node_id: str) -> records.NodeView:
    """Fetch one worker. Raise Refused if it does not exist."""
    for view in client.nodes.list(node_id=node_id).nodes:
        if view.node.id == node_id:
            return view
    raise Refused(RefusalReason.NOT_FOUND, f"unknown worker {node_id!r}; see `clusterctl nodes list`")
