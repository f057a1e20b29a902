"""Tell which rules a task follows. One that was accepted before an upgrade keeps those that its journal rests on."""

from __future__ import annotations

from worker_agent.sdk.context import Context
from worker_agent.sdk.internals import Internals


def began_since(ctx: Context, *, cluster_version: int) -> bool:
    """Return whether a task was accepted at this cluster version, or at a later one."""
    return Internals(ctx).invocation.cluster_version >= cluster_version
