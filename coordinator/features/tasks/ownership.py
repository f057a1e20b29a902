"""Which definitions a worker may register. A pipeline belongs to the pool of its first stage. Pure."""

from __future__ import annotations

from collections.abc import Mapping

from coordinator.api.v1.catalog_pb2 import PipelineDefinition, RegisterAppRequest, TaskDefinition
from coordinator.api.v1.enrolment_types_pb2 import WorkerTerms
from coordinator.common.model.errors import RefusalReason, Refused
from coordinator.common.tls.terms import allows_pool

Tasks = Mapping[str, TaskDefinition]


def check_ownership(
    app: RegisterAppRequest, terms: WorkerTerms, tasks: Tasks, pipelines: Mapping[str, PipelineDefinition]
) -> None:
    """Raise Refused if a registration would create, change or move a definition of a pool outside the terms."""
    merged = {**tasks, **{task.name: task for task in app.tasks}}
    definitions: list[TaskDefinition | PipelineDefinition] = [*app.tasks, *app.pipelines]
    for definition in definitions:
        name, new = definition.name, _pool_of(definition, merged)
        old = _pool_of(tasks.get(name) or pipelines.get(name), tasks) or new
        # An instance that may serve any pool still may not take a name from one. Both must be in its token.
        may_move = old == new or terms.holds_shards or terms.pools
        if new and not (may_move and allows_pool(terms, old) and allows_pool(terms, new)):
            advice = f"; to move it, run `clusterctl tasks undefine {name}` first" if old != new else ""
            problem = f"worker {app.instance.id} may not register {name!r}, which belongs to pool {old}{advice}"
            raise Refused(RefusalReason.PRECONDITION, problem)


def own_part(app: RegisterAppRequest, terms: WorkerTerms | None, known: Tasks) -> RegisterAppRequest:
    """Return the definitions of the worker's pools, without pipelines whose other stages are not registered yet."""
    tasks = {task.name: task for task in app.tasks if allows_pool(terms, task.pool)}
    foreign = {task.name for task in app.tasks} - tasks.keys()
    pipelines = [
        pipeline
        for pipeline in app.pipelines
        if not any(stage.task in foreign for stage in pipeline.stages[:1])
        and all(stage.task in known for stage in pipeline.stages if stage.task in foreign)
    ]
    return RegisterAppRequest(instance=app.instance, tasks=tasks.values(), pipelines=pipelines)


def _pool_of(definition: TaskDefinition | PipelineDefinition | None, tasks: Tasks) -> str:
    if isinstance(definition, PipelineDefinition):
        definition = tasks.get(definition.stages[0].task)
    return definition.pool if definition else ""
