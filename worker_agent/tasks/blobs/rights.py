"""The rule for named blobs that the gateway and the blob service both apply."""

from __future__ import annotations

from coordinator.common.model.errors import Forbidden
from coordinator.common.model.scope import Scope


def check_may_name(scope: Scope) -> None:
    """Raise Forbidden if a token is limited to certain tasks. It could otherwise reach other tasks' named blobs."""
    if scope.tasks is not None:
        raise Forbidden("a token that is limited to certain tasks may not use named blobs; use one without a task list")
