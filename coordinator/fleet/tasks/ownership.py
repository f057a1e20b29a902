"""Decide which definitions a worker may register, and which ones stay in the catalog. Pure.

A worker is limited to the pools in its constraints (tls/constraints.py). A pipeline belongs to its first stage's pool.
"""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Collection, Iterable, Mapping

from coordinator.api.v1.catalog_pb2 import AppInstance, Catalog, PipelineDefinition, RegisterAppRequest, TaskDefinition
from coordinator.api.v1.enrolment_types_pb2 import WorkerConstraints
from coordinator.common.config.sections.tasks import PoolSettings, TaskSettings
from coordinator.common.model.errors import Forbidden, RefusalReason, Refused
from coordinator.common.tls.constraints import allows_pool
from coordinator.fleet.tasks.model import SUMMARY_TASK_PREFIX

Tasks = Mapping[str, TaskDefinition]

POOL_BYTES_MAX = 1 << 20
"""The maximum size of one pool's definitions when a stateless instance registers, so it cannot fill the catalog."""


def require_cross_user(instance_id: str, task: TaskDefinition, pool: PoolSettings) -> None:
    """Raise Forbidden if a task acts for other users, and its pool does not trust stateless instances with that."""
    if task.cross_user and not pool.cross_user_instances:
        raise Forbidden(
            f"stateless instance {instance_id} may not serve task {task.name!r}, which has cross_user=True; run it on "
            f"shard workers, or set tasks.pools.{pool.name}.cross_user_instances = true and restart the masters and "
            "shard workers"
        )


def require_cross_user_caller(name: str, stages: Iterable[TaskDefinition], pool: PoolSettings) -> None:
    """Raise Forbidden if an instance of `pool` would reach other users through the task or pipeline `name`."""
    if not pool.cross_user_instances and (task := next((each for each in stages if each.cross_user), None)):
        through = "" if name == task.name else f" through pipeline {name!r}"
        raise Forbidden(
            f"a stateless instance of pool {pool.name} may not start task {task.name!r}{through}, because it has "
            f"cross_user=True; run the pool on shard workers, or set tasks.pools.{pool.name}.cross_user_instances = "
            "true and restart the masters and shard workers"
        )


def allows_webhooks(constraints: WorkerConstraints, settings: TaskSettings) -> bool:
    """Return whether a worker may submit webhook tasks. An instance needs a pool with `cross_user_instances`."""
    trusted = (pool.name for pool in settings.pools if pool.cross_user_instances)
    return constraints.holds_shards or any(allows_pool(constraints, name) for name in trusted)


def require_webhooks(instance_id: str, constraints: WorkerConstraints | None, settings: TaskSettings) -> None:
    """Raise Forbidden unless an instance may submit webhook tasks."""
    if not constraints or not allows_webhooks(constraints, settings):
        pool_name = constraints.pools[0] if constraints and constraints.pools else "NAME"
        raise Forbidden(
            f"stateless instance {instance_id} may not submit the tasks of webhooks, which can be for any user; serve "
            f"them on shard workers, or set tasks.pools.{pool_name}.cross_user_instances = true and restart the "
            "masters and shard workers"
        )


def require_stages(app: RegisterAppRequest, known: Tasks, settings: TaskSettings) -> None:
    """Raise Forbidden if an instance registers a pipeline with a cross_user stage that its pool may not start."""
    tasks = {**known, **{task.name: task for task in app.tasks}}
    for pipeline in app.pipelines:
        if pool := _pool_of(pipeline, tasks):
            require_cross_user_caller(pipeline.name, stages_of(pipeline, tasks), settings.pool(pool))


def stages_of(pipeline: PipelineDefinition, tasks: Tasks) -> list[TaskDefinition]:
    """Return the definitions of a pipeline's stages, as far as they exist."""
    return [tasks[stage.task] for stage in pipeline.stages if stage.task in tasks]


def require_names(app: RegisterAppRequest, known: Tasks, settings: TaskSettings) -> None:
    """Raise Forbidden if an instance registers a name that `tasks.pools.POOL.names` does not allow.

    A pool that lists names accepts only those. Any other pool accepts every name that no pool lists.
    """
    tasks = {**known, **{task.name: task for task in app.tasks}}
    reserved = {name for pool in settings.pools for name in pool.names}
    definitions: list[TaskDefinition | PipelineDefinition] = [*app.tasks, *app.pipelines]
    for definition in definitions:
        name, pool = definition.name, _pool_of(definition, tasks)
        if isinstance(definition, TaskDefinition) and definition.traits.summarizes_threads:
            name = name.removeprefix(SUMMARY_TASK_PREFIX)  # It is allowed wherever its own task is.
        if pool and name not in (names := settings.pool(pool).names) and (names or name in reserved):
            raise Forbidden(
                f"stateless instance {app.instance.id} may not register {name!r} in pool {pool}; "
                f"add it to tasks.pools.{pool}.names and restart the masters"
            )


def check_ownership(
    app: RegisterAppRequest, constraints: WorkerConstraints, tasks: Tasks, pipelines: Mapping[str, PipelineDefinition]
) -> None:
    """Raise Refused if a registration would create, change or move a definition of a pool outside the constraints."""
    merged = {**tasks, **{task.name: task for task in app.tasks}}
    definitions: list[TaskDefinition | PipelineDefinition] = [*app.tasks, *app.pipelines]
    for definition in definitions:
        name, new = definition.name, _pool_of(definition, merged)
        old = _pool_of(tasks.get(name) or pipelines.get(name), tasks) or new
        # An instance may move a name between pools only if its constraints list both. Allowing all pools is not enough.
        may_move = old == new or constraints.holds_shards or constraints.pools
        if new and not (may_move and allows_pool(constraints, old) and allows_pool(constraints, new)):
            advice = f"; to move it, run `clusterctl tasks undefine {name}` first" if old != new else ""
            problem = f"worker {app.instance.id} may not register {name!r}, which belongs to pool {old}{advice}"
            raise Refused(RefusalReason.PRECONDITION, problem)


def check_pool_sizes(app: RegisterAppRequest, tasks: Tasks, pipelines: Mapping[str, PipelineDefinition]) -> None:
    """Raise Refused if the definitions of any pool that the app uses exceed POOL_BYTES_MAX in total."""
    sizes = Counter[str]()
    definitions: list[TaskDefinition | PipelineDefinition] = [*tasks.values(), *pipelines.values()]
    for definition in definitions:
        sizes[_pool_of(definition, tasks)] += definition.ByteSize()
    for pool in sorted({_pool_of(each, tasks) for group in (app.tasks, app.pipelines) for each in group}):
        if sizes[pool] > POOL_BYTES_MAX:
            problem = f"the definitions of pool {pool} would have {sizes[pool]} bytes, over {POOL_BYTES_MAX}"
            raise Refused(RefusalReason.PRECONDITION, f"{problem}; delete old ones with `clusterctl tasks undefine`")


def own_part(app: RegisterAppRequest, constraints: WorkerConstraints | None, known: Tasks) -> RegisterAppRequest:
    """Return the part of an app that this worker registers: the definitions of the pools that its constraints allow.

    A pipeline is left out until its stages in other pools are in `known`. A stateless instance also leaves out the
    cross_user tasks and pipelines of the pools that it does not serve.
    """
    tasks = {
        task.name: task
        for task in app.tasks
        if allows_pool(constraints, task.pool)
        # An instance needs no permission for the cross_user tasks of a pool that it does not serve.
        if constraints is None or constraints.holds_shards or not task.cross_user or task.pool in app.instance.slots
    }
    foreign = {task.name for task in app.tasks} - tasks.keys()
    pipelines = [
        pipeline
        for pipeline in app.pipelines
        if not any(stage.task in foreign for stage in pipeline.stages[:1])
        and all(stage.task in known for stage in pipeline.stages if stage.task in foreign)
    ]
    if constraints is not None and not constraints.holds_shards:  # The same holds for pipelines with such a stage.
        merged = {**known, **tasks}
        pipelines = [
            pipeline
            for pipeline in pipelines
            if _pool_of(pipeline, merged) in app.instance.slots
            or not any(stage.cross_user for stage in stages_of(pipeline, merged))
        ]
    part = RegisterAppRequest(instance=app.instance, tasks=tasks.values(), pipelines=pipelines)
    definitions: list[TaskDefinition | PipelineDefinition] = [*part.tasks, *part.pipelines]
    for each in definitions:
        each.app = app.instance.app
        part.instance.definition_digests[each.name] = _digest(each)
    return part


def changed_pools(app: RegisterAppRequest, constraints: WorkerConstraints | None, catalog: Catalog) -> list[str]:
    """Return the pools whose definitions this registration could change, among those that already have tasks."""
    part = own_part(app, constraints, catalog.tasks)
    merged = {**catalog.tasks, **{task.name: task for task in part.tasks}}
    old: dict[str, TaskDefinition | PipelineDefinition] = {**catalog.tasks, **catalog.pipelines}
    new: list[TaskDefinition | PipelineDefinition] = [*part.tasks, *part.pipelines]
    changed = [each for each in new if each != old.get(each.name)]
    names = {each.name for group in (app.tasks, app.pipelines) for each in group}
    removed = [each for each in old.values() if each.app == app.instance.app and each.name not in names]
    pools = {_pool_of(old.get(each.name), catalog.tasks) for each in changed + removed}
    if changed:  # A name in a new pool also counts as a change to the pools that the instance serves.
        pools.update(app.instance.slots, (_pool_of(each, merged) for each in changed))
    pools &= {task.pool for task in catalog.tasks.values()}
    return sorted(pool for pool in pools if allows_pool(constraints, pool))


def abandoned_names(
    tasks: Tasks,
    pipelines: Mapping[str, PipelineDefinition],
    instances: Iterable[AppInstance],
    deployed: Collection[tuple[str, str]],
) -> list[str]:
    """Return the names that no instance defines any more, although their (app, pool) is in `deployed`.

    Names outside `deployed` are kept, because their app or pool may get an instance at any time. So are the stages of
    the remaining pipelines.
    """
    held = {name for each in instances for name in each.definition_digests}
    definitions: list[TaskDefinition | PipelineDefinition] = [*tasks.values(), *pipelines.values()]
    names = {each.name for each in definitions if each.app and (each.app, _pool_of(each, tasks)) in deployed} - held
    return sorted(
        names - {stage.task for name, each in pipelines.items() if name not in names for stage in each.stages}
    )


def mark_orphans(catalog: Catalog) -> None:
    """Set each live instance's `orphaned_names`, and clear the `definition_digests` of all instances.

    A name is orphaned if no live instance serves the catalog's definition of it. See `restoration`.
    """
    live = [each for each in catalog.instances.values() if each.is_alive and not each.is_draining]
    for name in sorted((*catalog.tasks, *catalog.pipelines)):
        definition = catalog.tasks.get(name) or catalog.pipelines[name]
        digest, pool = _digest(definition), _pool_of(definition, catalog.tasks)
        if any(each.definition_digests.get(name) == digest and pool in each.slots for each in live):
            continue
        # A name may have moved to a pool that has yet to scale up from zero.
        is_wanted = any(each.definition_digests.get(name) == digest for each in live)
        for each in live:
            if name in each.definition_digests and (pool in each.slots or not is_wanted):
                each.orphaned_names.append(name)
    for each in catalog.instances.values():
        each.ClearField("definition_digests")


def restoration(registered: RegisterAppRequest, catalog: Catalog) -> RegisterAppRequest | None:
    """Return a request that registers the instance's own definitions of its orphaned names, or None if none is due."""
    if (listed := catalog.instances.get(registered.instance.id)) is None or not listed.orphaned_names:
        return None
    own = {task.name: task for task in registered.tasks}

    def is_due(definition: TaskDefinition | PipelineDefinition) -> bool:
        current = catalog.tasks.get(name := definition.name) or catalog.pipelines.get(name)
        return name in listed.orphaned_names and _pool_of(definition, own) in listed.slots and definition != current

    request = instance_update(registered.instance, listed)
    request.tasks.extend(filter(is_due, registered.tasks))
    request.pipelines.extend(filter(is_due, registered.pipelines))
    return request if request.tasks or request.pipelines else None


def instance_update(instance: AppInstance, listed: AppInstance) -> RegisterAppRequest:
    """Return a request without definitions, which keeps what the masters have set in the instance's entry."""
    request = RegisterAppRequest(instance=instance)
    request.instance.cache_switches.CopyFrom(listed.cache_switches)
    request.instance.restart_unix_ms = listed.restart_unix_ms
    return request


def _digest(definition: TaskDefinition | PipelineDefinition) -> int:
    return int.from_bytes(hashlib.sha256(definition.SerializeToString(deterministic=True)).digest()[:8])


def _pool_of(definition: TaskDefinition | PipelineDefinition | None, tasks: Tasks) -> str:
    if isinstance(definition, PipelineDefinition):
        definition = tasks.get(definition.stages[0].task)
    return definition.pool if definition else ""
