"""Find out whether this worker has joined masters whose release is too old for a rolling upgrade."""

from __future__ import annotations

import asyncio

from coordinator.api.v1.cluster_pb2 import GetStatusRequest
from coordinator.common.model.cluster_version import release_problem
from coordinator.common.model.errors import CoordinatorError
from worker_agent.cluster.context import WorkerContext
from worker_agent.cluster.session.driver import SessionDriver

POLL_S = 1.0


async def find_release_problem(context: WorkerContext, driver: SessionDriver) -> str:
    """Wait for a session. Return an error message if a master is too old, otherwise an empty string."""
    while True:
        await asyncio.sleep(POLL_S)
        if context.cluster_version():  # Masters that tell it are recent enough.
            return ""
        if not driver.sessions_opened:
            continue
        try:
            # A session does not name the leader's release, and an instance may call nothing else that does.
            status = await context.masters.call(lambda link: link.cluster.GetStatus, GetStatusRequest())
        except CoordinatorError:
            continue
        problems = (release_problem(f"master {master.id}", master.version) for master in status.masters)
        return next(filter(None, problems), "")
