"""What a grant allows in the State API: cache versions, and its user's generation. Pure.

An instance reaches everything else about a user through the owner of the task that it holds.
"""

from __future__ import annotations

from coordinator.api.v1.state_pb2 import ReadRequest, ScanRequest, WriteRequest
from coordinator.common.model.errors import Forbidden
from coordinator.common.model.keys import GENERATION_KEY
from coordinator.features.auth.keys.grants import Grants
from worker_agent.tasks.executor.cache_versions import VERSION_BYTES, is_version_row


def check_access(grants: Grants, request: ReadRequest | ScanRequest | WriteRequest, instance_id: str) -> None:
    """Raise Forbidden unless an instance's request has a valid grant that covers all of it."""
    grant, user = grants.verify(request.grant, instance_id), request.user
    if isinstance(request, ReadRequest):
        own = (grant.user, GENERATION_KEY)
        is_allowed = all((user, key) == own or is_version_row(user, key) for key in request.keys or [""])
    else:
        changes = request.mutations if isinstance(request, WriteRequest) and not request.sweeps_logs else ()
        is_allowed = bool(changes) and all(
            is_version_row(user, each.key) and len(each.put) == VERSION_BYTES for each in changes
        )
    if not is_allowed:
        raise Forbidden(
            f"the grant for task {grant.task_id} does not cover this request for user {user[:64]!r}; "
            "an instance may use its user's state only through the task's owner"
        )
