"""The replicated task catalog: its tables, its commands, and the view that callers get. No I/O.

Each instance registers the task and pipeline definitions of its app. The latest permitted registration of a name wins
(ownership.py). Definitions outlive their instances, so a pool can scale to zero and two versions of an app can overlap.
Two rules clean up after a deployment:

- If the instances with the winning definition are gone, as after a failed rolling update, the instances that still
  serve the name register their own definition again.
- If only an old version of the app defines a name, the name is hidden while that version's workers are down. It is
  deleted once they are removed or run another version.

Rows are protobuf messages and must not be modified.
"""

from __future__ import annotations

import json
import math
from collections import Counter
from collections.abc import Iterable
from copy import copy

from xxhash import xxh3_64_intdigest

from coordinator.api.v1.catalog_pb2 import (
    AppInstance,
    Catalog,
    DeleteDefinitionsRequest,
    PipelineDefinition,
    PoolDefinition,
    RegisterApp,
    RegisterAppRequest,
    TaskDefinition,
)
from coordinator.common.model import NodeState
from coordinator.common.model.cluster_version import WORKERS_VERSION_MIN
from coordinator.common.model.errors import RefusalReason, Refused
from coordinator.common.model.formatting import format_names
from coordinator.common.model.options import check_id
from coordinator.common.tls.constraints import allows_pool
from coordinator.core.machine.draft import Draft
from coordinator.core.machine.feature import MachinePart
from coordinator.core.machine.state import RowChanged, State
from coordinator.core.machine.table import Index, Table
from coordinator.features.cron.machine.tables import JOBS, LOOPS
from coordinator.fleet.tasks.model import CLASSES
from coordinator.fleet.tasks.ownership import abandoned_names, check_ownership, check_pool_sizes, mark_orphans

REGISTRATION_BYTES_MAX = 512 << 10
DEFINITIONS_BYTES_MAX = 8 << 20
"""The maximum total size of all definitions. It is half of gRPC's message limit, so the catalog can be fetched."""


class CatalogChanged(RowChanged[TaskDefinition | PipelineDefinition | PoolDefinition | AppInstance]):
    """A definition or instance was created, updated or deleted."""


TASKS = Table[str, TaskDefinition]("task_definitions", lambda row: row.name, copy, copy, CatalogChanged)
PIPELINES = Table[str, PipelineDefinition]("pipelines", lambda row: row.name, copy, copy, CatalogChanged)
POOLS = Table[str, PoolDefinition]("pools", lambda row: row.name, copy, copy, CatalogChanged)
INSTANCES = Table[str, AppInstance]("app_instances", lambda row: row.id, copy, copy, CatalogChanged)
RELEASE_NUMBERS = Index[str, int]("release_numbers", lambda _: {})
"""The current release of each deployed app. The deployments feature builds and maintains it."""


def job_problems(state: State) -> list[str]:
    """Return a warning if unpaused cron jobs submit tasks that the catalog lacks."""
    defined = {"", *TASKS.of(state), *PIPELINES.of(state)}
    submitted = {job.spec.task for job in JOBS.of(state).values() if not job.paused}
    unknown = sorted(submitted - defined)
    if not unknown:
        return []
    return [f"cron jobs submit unknown tasks: {format_names(unknown)}; see `clusterctl tasks catalog`"]


def list_instances(state: State) -> list[AppInstance]:
    """Return the instances, sorted by id, with the status of their workers."""
    instances = [copy(row) for row in INSTANCES.sorted_rows(state)]
    for instance in instances:
        node = state.nodes.get(instance.id)
        instance.is_alive = node is not None and node.is_serving and node.incarnation == instance.incarnation
        instance.is_draining = node is not None and (node.drain_requested or node.state is NodeState.LEFT)
        instance.weight = node.weight if node else 1.0
    return instances


def present_instances(source: State | Draft) -> list[AppInstance]:
    """Return the instances whose processes may still run, including suspect and draining ones."""
    return [
        row
        for row in INSTANCES.of(source).values()
        if (node := source.nodes.get(row.id)) and node.incarnation == row.incarnation
        if node.state not in (NodeState.DOWN, NodeState.LEFT)
    ]


def _deployed(source: State | Draft) -> set[tuple[str, str]]:
    """Return the (app, pool) pairs of the present instances that are not draining."""
    staying = (row for row in present_instances(source) if not source.nodes[row.id].drain_requested)
    return {(row.app, pool) for row in staying for pool in row.slots}


def build_catalog(state: State) -> Catalog:
    """Return the catalog as GetCatalog serves it."""
    catalog = Catalog(
        tasks=dict(TASKS.of(state)),
        pipelines=dict(PIPELINES.of(state)),
        instances={instance.id: instance for instance in list_instances(state)},
        pools=sorted(POOLS.of(state)),
        loops={} if state.settings.is_cron_stopped else {loop.task: loop for loop in LOOPS.of(state).values()},
        is_on_hold=state.settings.is_on_hold,
        timeline=xxh3_64_intdigest(state.cluster_id.encode(), seed=state.lossy_recoveries),
        releases=dict(RELEASE_NUMBERS.of(state)),
        # Older masters must build the same catalog, because workers compare its digest.
        cluster_version=state.cluster_version if state.cluster_version >= WORKERS_VERSION_MIN else 0,
    )
    for name in abandoned_names(catalog.tasks, catalog.pipelines, present_instances(state), _deployed(state)):
        del (catalog.tasks if name in catalog.tasks else catalog.pipelines)[name]
    mark_orphans(catalog)
    return catalog


def pool_names(app: RegisterAppRequest) -> list[str]:
    """Return the pools that a registration mentions, sorted."""
    return sorted({*app.instance.slots, *(task.pool for task in app.tasks)})


def check_registration(app: RegisterAppRequest) -> None:
    """Raise Refused if a registration is invalid, regardless of the catalog's contents."""
    if (size := app.ByteSize()) > REGISTRATION_BYTES_MAX:
        raise _invalid(f"the definitions have {size} bytes; shorten schemas and docstrings to {REGISTRATION_BYTES_MAX}")
    if app.instance.critical_address and not app.instance.gateway_address:  # A worker's constraints may forbid both.
        raise _invalid("the instance has a critical_address but no gateway_address; set both or neither")
    definitions: list[TaskDefinition | PipelineDefinition] = [*app.tasks, *app.pipelines]
    counts = Counter(definition.name for definition in definitions)
    for kind, names in (("worker id", [app.instance.id]), ("name", list(counts)), ("pool", pool_names(app))):
        for name in names:
            if advice := check_id(name):
                raise _invalid(f"invalid {kind} {name[:100]!r}; {advice}")
    for definition in definitions:
        if counts[definition.name] > 1:
            raise _invalid(f"{definition.name!r} is defined twice; give each task and pipeline its own name")
        if definition.priority and definition.priority not in CLASSES:
            raise _invalid(f"{definition.name!r} has invalid priority {definition.priority}; use P0 to P6")
    for task in app.tasks:
        if not 0 <= task.timeout_s < math.inf:
            raise _invalid(f"task {task.name!r} has invalid timeout_s {task.timeout_s}; use a positive number")
        if not (_is_schema(task.arguments_schema) and _is_schema(task.result_schema)):
            raise _invalid(f"task {task.name!r} has an invalid schema; use a JSON object")
    for pipeline in app.pipelines:
        if not pipeline.stages:
            raise _invalid(f"pipeline {pipeline.name!r} has no stages; add at least one")


def _is_schema(text: str) -> bool:
    """Return whether a schema is empty or a JSON object with valid `$defs`. Anything else would break every gateway."""
    try:
        schema = json.loads(text or "{}")
    except ValueError, RecursionError:
        return False
    return isinstance(schema, dict) and isinstance(schema.get("$defs", {}), dict)


def _register_app(draft: Draft, command: RegisterApp) -> None:
    app = command.app
    check_registration(app)
    node, current = draft.nodes.get(app.instance.id), INSTANCES.of(draft).get(app.instance.id)
    if node and current and node.is_serving and node.incarnation == current.incarnation != app.instance.incarnation:
        # A second process with the same id must not displace the first. After a crash, the refusal lasts only until the
        # new process has opened its session.
        raise Refused(RefusalReason.STALE, f"another process is still registered as worker {node.id}")
    if command.HasField("constraints"):
        check_ownership(app, command.constraints, TASKS.of(draft), PIPELINES.of(draft))
    before = _pools_by_name(draft)
    for task in app.tasks:
        PIPELINES.delete(draft, task.name)
        TASKS.put(draft, copy(task))
    for pipeline in app.pipelines:
        TASKS.delete(draft, pipeline.name)
        PIPELINES.put(draft, copy(pipeline))
    _check_definitions(draft)
    if command.HasField("constraints") and not command.constraints.holds_shards:
        check_pool_sizes(app, TASKS.of(draft), PIPELINES.of(draft))
    for pool in pool_names(app):
        if pool not in POOLS.of(draft):
            POOLS.put(draft, PoolDefinition(name=pool))
    INSTANCES.put(draft, copy(app.instance))
    # A new version can drop a whole pool, which then has no instance. Detect that by comparing this worker's previous
    # registration with its new one.
    constraints = command.constraints if command.HasField("constraints") else None
    dropped = {before[name] for name in current.definition_digests if name in before} if current else set()
    dropped -= set(pool_names(app))
    _delete_abandoned(draft, ((app.instance.app, pool) for pool in dropped if allows_pool(constraints, pool)))
    if draft.changes:
        slots = ", ".join(f"{pool}={count}" for pool, count in sorted(app.instance.slots.items()))
        draft.record("app", app.instance.id, f"registered {app.instance.app} (slots: {slots or 'none'})")


def _remove_instance(draft: Draft, instance_id: str) -> None:
    INSTANCES.delete(draft, instance_id)
    _delete_abandoned(draft)


def _delete_abandoned(draft: Draft, dropped: Iterable[tuple[str, str]] = ()) -> None:
    """Delete abandoned definitions. If they were only hidden, they would reappear when their pool scales to zero."""
    deployed = _deployed(draft).union(dropped)
    if names := abandoned_names(TASKS.of(draft), PIPELINES.of(draft), INSTANCES.of(draft).values(), deployed):
        _delete_definitions(draft, DeleteDefinitionsRequest(names=names))


def _delete_definitions(draft: Draft, command: DeleteDefinitionsRequest) -> None:
    names = sorted(set(command.names))
    for name in names:
        if name not in TASKS.of(draft) and name not in PIPELINES.of(draft):
            advice = "see `clusterctl tasks catalog`"
            raise Refused(RefusalReason.NOT_FOUND, f"there is no task or pipeline {name[:100]!r}; {advice}")
        TASKS.delete(draft, name)
        PIPELINES.delete(draft, name)
        draft.record("app", name, "definition deleted")
    for name, pipeline in sorted(PIPELINES.of(draft).items()):
        for stage in pipeline.stages:
            if stage.task in names:
                raise Refused(RefusalReason.PRECONDITION, f"pipeline {name!r} uses {stage.task!r}; delete it too")


def _pools_by_name(draft: Draft) -> dict[str, str]:
    pools = {name: task.pool for name, task in TASKS.of(draft).items()}
    return pools | {name: pools[pipeline.stages[0].task] for name, pipeline in PIPELINES.of(draft).items()}


def _check_definitions(draft: Draft) -> None:
    tasks, pipelines = TASKS.of(draft), PIPELINES.of(draft)
    for name in sorted(pipelines):
        for stage in pipelines[name].stages:
            if stage.task not in tasks:
                raise _invalid(f"pipeline {name!r} needs {stage.task!r} to be a task; define it or change the pipeline")
    size = sum(row.ByteSize() for row in tasks.values()) + sum(row.ByteSize() for row in pipelines.values())
    if size > DEFINITIONS_BYTES_MAX:
        raise _invalid(f"the catalog would have {size} bytes; shorten the definitions to {DEFINITIONS_BYTES_MAX}")


def _invalid(message: str) -> Refused:
    return Refused(RefusalReason.INVALID, f"cannot register the application: {message}")


def _forget_workers(draft: Draft) -> None:
    for instance_id in sorted(INSTANCES.of(draft)):
        INSTANCES.delete(draft, instance_id)


def _validate(state: State) -> None:
    tasks, pipelines = TASKS.of(state), PIPELINES.of(state)
    assert set(tasks).isdisjoint(pipelines), "a task and a pipeline share a name"
    assert all(task.pool in POOLS.of(state) for task in tasks.values()), "a task has no pool"
    assert all(stage.task in tasks for each in pipelines.values() for stage in each.stages), "a stage has no task"


PART = MachinePart(
    handlers={1: {"register_app": _register_app, "delete_definitions": _delete_definitions}},
    tables=(TASKS, PIPELINES, POOLS, INSTANCES),
    on_node_removed=_remove_instance,
    forget_workers=_forget_workers,
    validate=_validate,
)
