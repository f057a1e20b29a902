"""Derive each user's schedule for a loop from the loop's cron job. Pure.

A *loop* is a task that a cron job runs periodically for every user who has enabled it.

A user enables a loop with a schedule that is named after the task and has no times of its own. The catalog tells every
owner the jobs' times, so the runs need no message from the job, and have the guarantees of any schedule.
"""

from __future__ import annotations

from coordinator.api.v1.catalog_pb2 import Catalog, Loop
from coordinator.apps.schedules.status import Rows


def find_loop(catalog: Catalog, task: str) -> Loop | None:
    """Return the cron settings with which a task runs for every user who has enabled it.

    Return None if its cron job is missing or paused, or if no app has the task.
    """
    return catalog.loops.get(task) if task in catalog.tasks or task in catalog.pipelines else None


def follow_job(rows: Rows, catalog: Catalog, now_ms: int) -> Rows:
    """Copy a cron job's current expression and priority into a user's schedule that follows it, and return `rows`.

    A schedule without `timing.is_loop` is left unchanged.
    """
    if (definition := rows.definition) is None or not (timing := definition.timing).is_loop:
        return rows
    timing.cron = ""
    if definition.task == rows.name and (loop := find_loop(catalog, rows.name)):
        timing.cron = loop.cron if timing.timezone or loop.timezone == "UTC" else f"CRON_TZ={loop.timezone} {loop.cron}"
        definition.priority = loop.priority
    if rows.status.HasField("timing") and rows.status.timing != timing:
        definition.changed_unix_ms = now_ms  # An edit or a resume never runs past times.
    return rows
