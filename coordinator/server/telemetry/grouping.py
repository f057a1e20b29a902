"""Group status messages that have the same cause. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace

from coordinator.common.model.formatting import format_names
from coordinator.common.model.problem import WorkerProblem
from coordinator.core.placement.plan import Refusal


def group_by_cause[ProblemT: WorkerProblem](problems: Iterable[ProblemT]) -> list[ProblemT]:
    """Merge the problems that have the same code on different workers. The first is kept in full, as an example."""
    groups: dict[str | int, list[ProblemT]] = {}
    for position, problem in enumerate(problems):
        groups.setdefault(problem.code if problem.worker_ids else position, []).append(problem)
    merged = []
    for group in groups.values():
        workers = list(dict.fromkeys(name for problem in group for name in problem.worker_ids[:1]))
        if len(workers) > 1:
            text = f"{len(workers)} workers ({format_names(workers)}) have this problem: {group[0].text}"
            merged.append(replace(group[0], text=text, shared_by=tuple(workers)))
        else:
            merged += group
    return merged


def explain_replica_loss(down: WorkerProblem, shortages: Sequence[str], repairs: Sequence[Refusal]) -> WorkerProblem:
    """Add the missing replicas and the blocked repairs to the problem of the down workers, before its advice."""
    obstacles = dict.fromkeys(f"repair: {repair.why}" for repair in repairs)
    return replace(down, text="; ".join([down.text, *shortages, *obstacles]))
