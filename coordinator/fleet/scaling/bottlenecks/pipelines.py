"""Find the stage that limits a pipeline. No I/O.

It is the stage with the longest waiting plus service time, except where another stage causes the wait:

- Back pressure moves a backlog upstream, so the stages before a filling buffer are excluded.
- Stages in one pool wait for the same slots, so their wait is attributed to the one that holds a slot longest.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence

from coordinator.api.v1.bottleneck_pb2 import PipelineAnalysis, StageLoad
from coordinator.api.v1.catalog_pb2 import PipelineDefinition
from coordinator.common.metrics.registry import Subject
from coordinator.core.machine.state import State
from coordinator.fleet.scaling.bottlenecks.detector import Metrics
from coordinator.fleet.tasks.catalog import PIPELINES, TASKS
from coordinator.fleet.tasks.model import DEFAULT_STAGE_BUFFER

BACKED_UP_FRACTION = 0.5
"""The fill level from which a stage's buffer counts as backed up. Such a buffer is not full in every sample."""

Values = Mapping[str, float]


def analyze_pipelines(state: State, metrics: Metrics) -> list[PipelineAnalysis]:
    """Return the load on every pipeline, with its limiting stage marked."""
    return [_analyze(pipeline, state, metrics) for pipeline in PIPELINES.sorted_rows(state)]


def _analyze(pipeline: PipelineDefinition, state: State, metrics: Metrics) -> PipelineAnalysis:
    values = [metrics.values(Subject("stage", f"{pipeline.name}/{index}")) for index in range(len(pipeline.stages))]
    stages = [
        _load(stage.task, TASKS.of(state)[stage.task].pool, each)
        for stage, each in zip(pipeline.stages, values, strict=True)
    ]
    if silent := [each.pool for each in stages if "queue_depth" not in metrics.values(Subject("pool", each.pool))]:
        reason = f"the metrics of pool {silent[0]} are unavailable"
    elif not any(map(_time_ms, stages)):
        reason = "no task has waited or finished in the last minute"
    else:
        limiting, reason = _find_limit(pipeline, stages, values)
        limiting.is_limiting = True
    return PipelineAnalysis(name=pipeline.name, stages=stages, reason=reason)


def _load(task: str, pool: str, values: Values) -> StageLoad:
    oldest_ms, mean_ms = values.get("oldest_wait_time"), values.get("wait_time")
    waiting = sum(values.get(name, 0) for name in ("queue_depth", "tasks_blocked", "tasks_delayed"))
    return StageLoad(
        task=task,
        pool=pool,
        wait_ms=max(oldest_ms, mean_ms or 0) if oldest_ms else mean_ms,
        service_ms=values.get("service_time"),
        waiting=max(0, round(waiting)),
        running=round(values.get("busy_slots", 0)),
    )


def _find_limit(
    pipeline: PipelineDefinition, stages: Sequence[StageLoad], values: Sequence[Values]
) -> tuple[StageLoad, str]:
    first = 0
    for index in range(1, len(stages)):
        buffer = pipeline.stages[index].buffer or DEFAULT_STAGE_BUFFER
        if stages[index - 1].waiting and stages[index].waiting >= buffer * BACKED_UP_FRACTION:
            first = index
    index = max(range(first, len(stages)), key=lambda index: _time_ms(stages[index]))
    slowest = stages[index]
    if values[index].get("queue_depth"):
        holder = max((each for each in stages if each.pool == slowest.pool), key=_slot_ms)
        if _slot_ms(holder) > _slot_ms(slowest):
            return holder, f"it holds the slots of pool {holder.pool} that {slowest.task} waits for"
    if first and index == first:
        return slowest, "its backlog holds back the earlier stages"
    return slowest, f"it has the longest {'waiting plus service' if slowest.waiting else 'service'} time"


def _time_ms(stage: StageLoad) -> float:
    # The mean wait outlasts a backlog by a minute, and by then nothing shows which stage caused it.
    return stage.service_ms + (stage.wait_ms if stage.waiting else 0)


def _slot_ms(stage: StageLoad) -> float:
    """Return how long a task holds a slot; infinity if some are running and none has finished."""
    return math.inf if stage.running and not stage.HasField("service_ms") else stage.service_ms
