"""Find the [llm] that serves before any release has one. A first deployment must not reset the model."""

from __future__ import annotations

from contextlib import suppress

from coordinator.api.v1.release_pb2 import ROLLOUT_STATE_SERVING
from coordinator.apps.deployments.cli.calls import DeployCalls
from coordinator.apps.deployments.client import DeploymentsClient
from coordinator.common.console.session import Session
from coordinator.common.model.errors import DefiniteError, Forbidden, Unreachable
from coordinator.common.model.formatting import format_names

DEFAULT_LLM = "{}"


def find_running_llm(session: Session, app: str) -> str:
    """Return the workers' own [llm] as `Release.llm`, or "" if none can tell it. Raises CoordinatorError."""
    instances = session.client(DeployCalls).releases_of(app).instances
    serving = [each for each in instances if each.state == ROLLOUT_STATE_SERVING]
    shard_workers = [each for each in serving if not each.is_stateless]
    asked_ids = [each.id for each in shard_workers or serving]
    tables = set()
    for worker_id in asked_ids:
        with suppress(Unreachable, Forbidden):  # A dry run needs no operator's certificate.
            tables.add(session.client(DeploymentsClient).get(worker_id).llm)
    tables.discard("")  # From a worker that has no app loaded.
    if not tables:
        return ""
    # A stateless instance can claim any app, so it must not choose where the others send their keys.
    is_trusted = bool(shard_workers) or tables == {DEFAULT_LLM}
    if len(tables) > 1 or not is_trusted:
        raise DefiniteError(
            f"a release has one [llm] for all instances, and would replace the settings of {format_names(asked_ids)}; "
            "add the [llm] table that you want to this command's cluster.toml"
        )
    return tables.pop()
