"""clusterctl wait: block until the cluster has its full redundancy."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence

import click

from coordinator.api import records
from coordinator.client import ClusterClient
from coordinator.common.console.errors import explain
from coordinator.common.console.session import Command, Session, pass_session
from coordinator.common.model.errors import CoordinatorError
from coordinator.common.rpc.retry import may_retry

POLL_S = 0.25


@click.command(cls=Command)
@click.option("--wait-timeout", type=click.FloatRange(min=0), default=600.0, show_default=True, help="In seconds.")
@pass_session
def wait(session: Session, wait_timeout: float) -> None:
    """Wait until all daemons are up and all shards are replicated.

    Run it after starting a cluster, and between the restarts of a rolling upgrade. It ignores stateless workers. Use
    `clusterctl nodes remove` for a worker that will not return.

    \b
    Examples:
      clusterctl wait
      clusterctl wait --wait-timeout 60
    """
    client, deadline_s, reported = session.client(ClusterClient), time.monotonic() + wait_timeout, ""
    while True:
        try:
            # Workers first: the shard counts must be from after a restarted worker has registered.
            nodes = client.nodes.list().nodes
            pending = "; ".join(find_pending(client.status(), nodes))
        except CoordinatorError as error:
            if not may_retry(error) or time.monotonic() >= deadline_s:
                raise
            pending = explain(error, session)[0]
        if not pending:
            break
        if time.monotonic() >= deadline_s:
            raise CoordinatorError(f"not ready after {wait_timeout:g} s: {pending}; see `clusterctl status`")
        if pending != reported:
            session.say(f"waiting: {pending}")
        reported = pending
        time.sleep(POLL_S)
    session.show({"ready": True}, lambda: "All daemons are up and all shards are replicated.")


def find_pending(status: records.GetStatusResponse, nodes: Sequence[records.NodeView]) -> Iterator[str]:
    """Yield each reason not to stop another daemon yet."""
    for master in status.masters:
        needs_third = master.is_standby and len(status.masters) == 2
        if (master.role not in ("leader", "follower") and not needs_third) or not master.leader_id:
            yield f"master {master.id} is not voting"
    workers = [view for view in nodes if not view.node.is_stateless and view.node.state != "left"]
    if not workers:
        yield "no worker has joined"
    for view in workers:
        if not view.connected or view.node.suspect_since_unix_ms or view.node.state == "down":
            yield f"worker {view.node.id} is down"
        elif view.node.id in status.app_errors:
            yield f"worker {view.node.id} cannot start the app"
        elif (health := view.metrics.health or "starting") in ("starting", "unhealthy"):
            yield f"worker {view.node.id} is {health}"
    if status.shards_unavailable or status.shards_short_of_replicas:
        yield "some shards are not fully replicated"
