"""Queues, pipelines and tasks."""

from __future__ import annotations

import json

from coordinator.api.conversion import to_proto
from coordinator.common.model.errors import InvalidArguments, RefusalReason, Refused
from coordinator.fleet.tasks.model import find_definition, submittable_names
from coordinator.fleet.tasks.summary import QueueSummary
from coordinator.fleet.tasks.waits import parse_value
from coordinator.local.app import example_arguments
from coordinator.ui.cache import SLOW_REFRESH_S
from coordinator.ui.period import read_period
from coordinator.ui.routing import Action, Context, Done, PageRoute, View, gather

SUBMIT = "TaskService/SubmitTasks"
TASKS_READ = 100


async def _tasks(view: View) -> Context:
    cluster, states = view.cluster, (view.text("state"),) if view.text("state") else ()
    since_ms, until_ms, _ = read_period(view)
    context = await gather(
        queues=view.read(cluster.queues.list),
        catalog=view.read(cluster.tasks.catalog),
        stages=view.read(cluster.metrics.current, "stage"),
        dead=view.read(cluster.queues.dead, limit=5, allow_partial=True),
        tasks=view.read(
            cluster.tasks.list,
            name=view.text("name"),
            user=view.text("user"),
            states=states,
            since_ms=since_ms,
            until_ms=until_ms,
            limit=TASKS_READ,
            allow_partial=True,
        ),
    )
    errors = {}
    if view.user.may("TaskService/GetTask"):  # An error can quote a payload.
        pages = [context["dead"]]
        if context["tasks"] and any(task.state in ("failed", "expired") for task in context["tasks"].tasks):
            wanted = {"since_ms": since_ms, "until_ms": until_ms, "limit": TASKS_READ, "allow_partial": True}
            pages.append(await view.read(cluster.queues.dead, interval_s=SLOW_REFRESH_S, **wanted))
        errors = {task.id: task.error for page in pages if page for task in page.tasks}
    return context | {"used_queues": list(filter(_is_used, context["queues"] or ())), "errors": errors}


def _is_used(queue: QueueSummary) -> bool:
    counts = (queue.ready, queue.running, queue.delayed, queue.blocked, queue.dead)
    return any(counts) or bool(queue.silent_shards) or queue.sla_share is not None


async def _form(view: View) -> Context:
    catalog = await view.read(view.cluster.tasks.catalog)
    names = submittable_names(to_proto(catalog)) if catalog else []
    context: Context = {"catalog": catalog, "names": names}
    if catalog and names:
        name = view.text("name") or names[0]
        definition = find_definition(to_proto(catalog), name)
        schema = json.loads(definition.arguments_schema or "{}")
        example = json.dumps(example_arguments(schema), indent=2)
        context |= {"name": name, "definition": definition, "schema": schema, "example": example}
    return context


async def _submit(view: View) -> Done:
    try:
        arguments = json.loads(view.text("arguments") or "{}")
    except (ValueError, RecursionError) as error:
        raise InvalidArguments(f"the arguments are not valid JSON: {error}") from None
    task = await view.cluster.tasks.submit(
        view.text("name"), arguments, user=view.text("user"), priority=view.text("priority")
    )
    return Done("Task submitted.", f"/tasks/{task.id}")


async def _cancel(view: View) -> Done:
    task = await view.cluster.tasks.handle(view.text("id")).cancel()
    if not task.finished_unix_ms:
        return Done("Asked the task to stop.")
    if task.state == "cancelled":
        return Done("Task cancelled.")
    return Done(f"Nothing was cancelled: the task had already {task.state}.")


async def _signal(view: View) -> Done:
    handle = view.cluster.tasks.handle(view.text("id"))
    name = view.text("name")
    value = view.text("text") or parse_value(view.text("value"))
    question_id = view.text("question")
    if question_id:
        # The owner refuses it if that question has closed, so an outdated page cannot answer the next one.
        await view.cluster.tasks.answer(question_id, value, signal=name)
    else:
        # The key names the wait that the page showed, so that a second click cannot answer the next one.
        await handle.signal(name, value, idempotency_key=view.text("key"))
    return Done("Sent the answer." if question_id else f"Sent signal {name}.")


async def _redrive(view: View) -> Done:
    if not await view.cluster.queues.redrive([view.text("id")]):
        raise Refused(RefusalReason.PRECONDITION, "the task is not a dead letter; it may have been redriven already")
    return Done("Task queued again.")


PAGES = [
    PageRoute("/tasks", "TaskService/ListTasks", "tasks.html", _tasks),
    PageRoute("/tasks/new", SUBMIT, "submit.html", _form),
]
ACTIONS = [
    Action("submit", SUBMIT, _submit),
    Action("cancel", "TaskService/CancelTask", _cancel),
    Action("signal", "TaskService/SignalTask", _signal),
    Action("redrive", "TaskService/ResolveDeadLetters", _redrive),
]
