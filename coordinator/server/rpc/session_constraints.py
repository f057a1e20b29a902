"""Check a worker's session messages against the constraints in its certificate (common/tls/constraints.py). No I/O."""

from __future__ import annotations

from coordinator.api.v1.enrolment_types_pb2 import WorkerConstraints
from coordinator.api.v1.session_pb2 import Hello, OpenRequest
from coordinator.common.model.cron import HOST_LABEL, ROOT_LABEL
from coordinator.common.model.errors import Forbidden
from coordinator.common.tls.constraints import allows_pool, require_value
from coordinator.core.machine.shard_index import shards_naming
from coordinator.core.machine.state import State
from coordinator.core.serving import server_parts


def check_hello(hello: Hello, constraints: WorkerConstraints, state: State) -> None:
    """Raise Forbidden if a Hello contradicts the worker's constraints. Remove the launches from an instance's Hello."""
    node = hello.node
    require_value(node.id, "stateless", node.is_stateless, not constraints.holds_shards)
    require_value(node.id, "weight", node.weight, constraints.weight)
    require_value(node.id, "zone", node.zone, constraints.zone)
    require_value(node.id, "first_worker", node.first_worker, "")
    # A shard worker describes its own machine with these, unless its certificate fixes them.
    own = {HOST_LABEL, ROOT_LABEL}.difference(constraints.labels) if constraints.holds_shards else set()
    labels = {name: value for name, value in node.labels.items() if name not in own}
    require_value(node.id, "labels", labels, dict(constraints.labels))
    for part in server_parts():
        part.check_constraints(node, constraints, state)
    if not constraints.holds_shards:
        if any(node.id in shard.replicas for shard in shards_naming(state, node.id)):
            raise Forbidden(f"worker {node.id} still holds shards; drain it before making it an instance")
        hello.ClearField("launches")


def confine_report(request: OpenRequest, constraints: WorkerConstraints) -> bool:
    """Strip from a stateless instance's message what it may not report. Return False to drop the whole message.

    An instance may not report on shards, cron runs, dispatchers, or pools outside its constraints.
    """
    if constraints.holds_shards or request.WhichOneof("message") in ("goodbye", "hello"):
        return True
    if not request.HasField("heartbeat"):
        return False
    heartbeat = request.heartbeat
    heartbeat.ClearField("launches")
    heartbeat.ClearField("dispatcher")
    if heartbeat.metrics.unserved_ms or heartbeat.metrics.write_ms:  # They would count as the cluster's downtime.
        heartbeat.metrics.unserved_ms = heartbeat.metrics.write_ms = 0
    for index, sample in reversed(list(enumerate(heartbeat.samples))):
        if sample.scope == "pool" and not allows_pool(constraints, sample.name):
            del heartbeat.samples[index]
    return True
