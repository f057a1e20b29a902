"""The replicated tables of managed pools and instances, and their commands."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace

from coordinator.api.v1.command_pb2 import DrainNode, LeaveNode, RemoveNode, UndrainNode
from coordinator.api.v1.provisioning_types_pb2 import ReplaceInstance, UpdateInstances
from coordinator.common.model import NodeState
from coordinator.common.model.errors import RefusalReason, Refused
from coordinator.core.machine import nodes
from coordinator.core.machine.draft import Draft
from coordinator.core.machine.feature import MachinePart, machine_parts
from coordinator.core.machine.state import RowChanged, State
from coordinator.core.machine.table import Table
from coordinator.features.auth.enrolment.machine import add_token
from coordinator.fleet.scaling.provisioning.model import Instance, Phase, Pool, Reason


class ProvisioningChanged(RowChanged[Pool | Instance]):
    """A managed pool or instance was created, updated or deleted."""


MANAGED_POOLS = Table[str, Pool](
    "managed_pools", lambda row: row.name, Pool.to_proto, Pool.from_proto, ProvisioningChanged
)
MANAGED_INSTANCES = Table[str, Instance](
    "managed_instances", lambda row: row.id, Instance.to_proto, Instance.from_proto, ProvisioningChanged
)


def get_pool(state: State | Draft, name: str) -> Pool:
    """Return a pool's record, or an empty one."""
    return MANAGED_POOLS.of(state).get(name) or Pool(name)


def _update_instances(draft: Draft, command: UpdateInstances) -> None:
    pool = Pool.from_proto(command.pool)
    nodes.check_name("pool", pool.name)
    if any(row.pool != pool.name or int(row.phase) not in list(Phase) for row in command.instances):
        raise Refused(RefusalReason.INVALID, f"every instance needs a phase and the pool {pool.name}")
    if pool.revision != get_pool(draft, pool.name).revision:
        raise Refused(RefusalReason.STALE, f"pool {pool.name} has changed since revision {pool.revision}")
    if draft.cluster_version < 2:  # Logs of version 1 replay without it.
        pool = replace(pool, failed_instance_id="")
    MANAGED_POOLS.put(draft, replace(pool, revision=pool.revision + 1))
    for row in command.instances:
        _put_instance(draft, Instance.from_proto(row))
    for token in command.tokens:
        add_token(draft, token)
    for instance_id in (*command.evicted, *command.deleted):
        with suppress(Refused):  # It never registered, or was started without --stateless and holds shards.
            nodes.leave_node(draft, LeaveNode(node_id=instance_id))
    for instance_id in command.deleted:
        _delete_instance(draft, instance_id)


def _put_instance(draft: Draft, instance: Instance) -> None:
    before = MANAGED_INSTANCES.of(draft).get(instance.id)
    _store_instance(draft, instance)
    if before is None or before.phase is not instance.phase:
        reason = instance.reason and f": {instance.reason}"
        draft.record("instance", instance.id, f"is {instance.phase.name.lower()}{reason}")
    node = draft.nodes.get(instance.id)
    if node is None or node.state is NodeState.LEFT:
        return
    if instance.phase in (Phase.DRAINING, Phase.STOPPING):
        nodes.drain_node(draft, DrainNode(node_id=node.id))
    elif before is not None and before.phase is Phase.DRAINING:
        nodes.undrain_node(draft, UndrainNode(node_id=node.id))


def _store_instance(draft: Draft, instance: Instance) -> None:
    if draft.cluster_version < 2:  # Logs of version 1 replay without the code.
        instance = replace(instance, reason_code=Reason.UNSPECIFIED)
    MANAGED_INSTANCES.put(draft, instance)


def _delete_instance(draft: Draft, instance_id: str) -> None:
    node = draft.nodes.get(instance_id)
    if node is None:
        # It may have a token, an enrolment and a catalog entry although it never opened a session.
        for part in machine_parts():
            part.on_node_removed(draft, instance_id)
    elif node.state is NodeState.LEFT:
        nodes.remove_node(draft, RemoveNode(node_id=instance_id))
    MANAGED_INSTANCES.delete(draft, instance_id)  # Last, because `on_node_removed` treats instances differently.


def mark_for_replacement(draft: Draft, command: ReplaceInstance) -> None:
    """Ask the reconciler to replace an instance. Raises Refused if it is not managed."""
    instance = MANAGED_INSTANCES.of(draft).get(command.id)
    if instance is None:
        advice = "see `clusterctl scale instances`"
        raise Refused(RefusalReason.NOT_FOUND, f"there is no managed instance {command.id[:64]!r}; {advice}")
    if not instance.is_retiring:
        pool = get_pool(draft, instance.pool)
        MANAGED_POOLS.put(draft, replace(pool, revision=pool.revision + 1))
        code = Reason.ROLLING if command.is_rolling else Reason.UNSPECIFIED
        reason = f"replacement: {command.reason}"
        _store_instance(draft, replace(instance, is_retiring=True, reason=reason, reason_code=code))
        draft.record("instance", instance.id, f"will be replaced: {command.reason}")


def _forget_workers(draft: Draft) -> None:
    for instance_id in sorted(MANAGED_INSTANCES.of(draft)):
        MANAGED_INSTANCES.delete(draft, instance_id)


def _validate(state: State) -> None:
    pools = MANAGED_POOLS.of(state)
    assert all(row.pool in pools for row in MANAGED_INSTANCES.of(state).values()), "an instance has no pool"


PART = MachinePart(
    handlers={1: {"update_instances": _update_instances, "replace_instance": mark_for_replacement}},
    tables=(MANAGED_POOLS, MANAGED_INSTANCES),
    manages_node=lambda draft, node_id: node_id in MANAGED_INSTANCES.of(draft),
    forget_workers=_forget_workers,
    validate=_validate,
)
