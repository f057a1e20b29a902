"""Send a submission to the right pool after a deployment has moved its name.

A repeated submission goes to the pool that has its record or journal. Any other goes to the name's current pool, even
if the caller's catalog is stale. Two pools never both accept one submission, because:

- A pool accepts it only after asking all former pools, and only if it has seen no move since it asked.
- A former pool answers only once it has seen the move, and has stored everything that it accepted before.

Two pools never run a user's serial tasks of one name together, because each first claims its task and then asks the
others. The current pool gives way to any task in a former pool's line. A former pool gives way only to a running one.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence

from coordinator.api.v1.catalog_pb2 import Catalog
from coordinator.api.v1.dispatch_pb2 import GetLineRequest, GetLineResponse, MovedTask
from coordinator.api.v1.task_pb2 import SubmitOutcome, TaskSubmission
from coordinator.common.model.errors import CoordinatorError, Overloaded, QueueFull
from coordinator.common.runtime.grpc.errors import encode_error
from coordinator.features.tasks import model
from coordinator.features.tasks.router import TaskRouter
from worker_agent.tasks.dispatcher.decisions.queues import Phase
from worker_agent.tasks.dispatcher.driver import Dispatcher
from worker_agent.tasks.dispatcher.rpc import queries
from worker_agent.tasks.journal.layout import Address
from worker_agent.tasks.journal.store import Journals

Answer = MovedTask | CoordinatorError


async def redirect(
    tasks: Mapping[int, TaskSubmission], partition: str, router: TaskRouter, journals: Journals
) -> dict[int, SubmitOutcome]:
    """Pass on the authorized submissions that belong to another partition, and return their outcomes or errors.

    The caller must hand the others to its dispatcher before it next yields to the event loop.
    """
    cache = router.catalog
    moved = {index: task for index, task in tasks.items() if _former_partitions(task, partition, cache.current)}
    if not moved:
        return {}
    moves = cache.moves
    # The caller may know of a later move than this worker does.
    catalog = await cache.get(lambda catalog: all(_is_home(task, partition, catalog) for task in moved.values()))
    if cache.moves != moves:
        return await redirect(tasks, partition, router, journals)
    answers = await _ask_former_pools(moved, partition, catalog, router)
    outcomes: dict[int, SubmitOutcome] = {}

    async def place(indexes: list[int]) -> None:
        for index in indexes:
            task = tasks[index]
            try:
                if task_id := await _earlier_id(task, answers[index], journals):
                    task.id = task_id
                    if model.task_partition(task_id) != partition:
                        outcomes[index] = await router.requeue(task)
                elif not _is_home(task, partition, catalog):
                    if task.is_redirected:
                        raise Overloaded(f"task {task.name} is moving to another pool; try again in a few seconds")
                    task.id, task.is_redirected = "", True
                    outcomes[index] = await router.requeue(task, model.choose_partition(task, catalog))
            except CoordinatorError as error:
                outcomes[index] = SubmitOutcome(error=encode_error(error))

    lines: dict[str | int, list[int]] = {}
    for index in moved:  # A user's tasks stay in order.
        lines.setdefault(tasks[index].user or index, []).append(index)
    await asyncio.gather(*map(place, lines.values()))
    if cache.moves != moves:
        rest = {index: task for index, task in tasks.items() if index not in outcomes}
        outcomes |= await redirect(rest, partition, router, journals)
    return outcomes


async def find_moved(
    tasks: Sequence[TaskSubmission], dispatcher: Dispatcher, router: TaskRouter, secret: bytes
) -> list[MovedTask]:
    """Answer for a former pool. Raises Overloaded if it cannot confirm the move, and the dispatcher's errors."""
    pool, names = model.split_partition(dispatcher.partition)[0], {task.name for task in tasks}
    await _confirm(lambda catalog: all(pool in model.former_pools(catalog, name) for name in names), pool, router)
    table, generations = dispatcher.machine.table, dispatcher.machine.generations
    ids = [model.new_task_id(task, dispatcher.partition, secret, generations.of(task.user)) for task in tasks]
    await dispatcher.await_earlier_requests(ids)
    states = await queries.task_states(dispatcher, ids)
    in_line = {user: table.names_in_line(user) for user in {task.user for task in tasks}}
    return [
        MovedTask(id=task_id, has_record=task_id in states, has_line=task.name in in_line[task.user])
        for task, task_id in zip(tasks, ids, strict=True)
    ]


async def hold_reason(task_id: str, dispatcher: Dispatcher, router: TaskRouter) -> str:
    """Return why a claimed serial task must wait for another pool, or "". Raises if one of them cannot tell."""
    task = await queries.get_task(dispatcher, task_id)
    partitions = model.possible_partitions(TaskSubmission(name=task.name, user=task.user), router.catalog.current)
    for partition in set(partitions) - {dispatcher.partition}:
        line = await router.get_line(GetLineRequest(partition=partition, user=task.user, name=task.name))
        if line.awaits_result and task.parent_id:  # The line may be waiting for this very task.
            continue
        if line.is_running or (line.has_task and dispatcher.partition == partitions[0]):
            return f"the user's {task.name} task in pool {model.split_partition(partition)[0]} must finish first"
    return ""


async def describe_line(request: GetLineRequest, dispatcher: Dispatcher, router: TaskRouter) -> GetLineResponse:
    """Answer for another pool. From now on this pool's tasks ask too, because it has seen the move."""
    pool, machine = model.split_partition(dispatcher.partition)[0], dispatcher.machine
    await _confirm(lambda catalog: bool(model.former_pools(catalog, request.name)), pool, router)
    await dispatcher.await_earlier_requests([])  # Only the current dispatcher gets through this.
    for head in (machine.table.entries[each] for each in machine.table.turn_ids(request.user)):
        return GetLineResponse(
            has_task=request.name in machine.table.names_in_line(request.user),
            is_running=head.name == request.name and head.phase in (Phase.RUNNING, Phase.SEALING, Phase.SUSPENDED),
            awaits_result=machine.waits(head) is not None,
        )
    return GetLineResponse()


async def _confirm(has_moved: Callable[[Catalog], bool], pool: str, router: TaskRouter) -> None:
    if not has_moved(await router.catalog.get(has_moved)):
        raise Overloaded(f"pool {pool} cannot confirm the move")


async def _ask_former_pools(
    tasks: Mapping[int, TaskSubmission], partition: str, catalog: Catalog, router: TaskRouter
) -> dict[int, list[Answer]]:
    questions: dict[str, list[int]] = {}
    for index, task in tasks.items():
        for former in _former_partitions(task, partition, catalog):
            questions.setdefault(former, []).append(index)
    answers: dict[int, list[Answer]] = {index: [] for index in tasks}

    async def ask(former: str, indexes: list[int]) -> None:
        found: Sequence[Answer]
        try:
            found = await router.find_moved(former, [tasks[index] for index in indexes])
        except CoordinatorError as error:
            found = [error] * len(indexes)
        for index, answer in zip(indexes, found, strict=True):
            answers[index].append(answer)

    await asyncio.gather(*(ask(*each) for each in questions.items()))
    return answers


async def _earlier_id(task: TaskSubmission, answers: list[Answer], journals: Journals) -> str:
    """Return the id that a former pool gave a submission, or "" if it is new. Raises if it may not be queued yet."""
    found = [each for each in answers if isinstance(each, MovedTask)]
    for each in found:
        if each.has_record or (await journals.head(Address.of(each.id, task.user)))[1]:
            return each.id
    if len(found) < len(answers):
        raise Overloaded(f"cannot check whether the former pool of {task.name} has this task; try again later")
    # A child is let through, because its parent may be what the line waits for.
    if not task.parent_id and (busy := next((each for each in found if each.has_line), None)):
        pool = model.split_partition(model.task_partition(busy.id))[0]
        raise QueueFull(
            f"serial task {task.name} has moved, and user {task.user!r} still has earlier {task.name} tasks in pool "
            f"{pool}; try again when they have finished, or cancel them"
        )
    return ""


def _is_home(task: TaskSubmission, partition: str, catalog: Catalog) -> bool:
    """An undefined name is left to the dispatcher, which refuses it."""
    return not model.defines_all(catalog, [task]) or model.choose_partition(task, catalog) == partition


def _former_partitions(task: TaskSubmission, partition: str, catalog: Catalog) -> list[str]:
    """Return the partitions that may have a submission, or tasks that precede it; nothing if it can be queued here."""
    if not model.former_pools(catalog, task.name) or not model.defines_all(catalog, [task]):
        return []
    current, *former = model.possible_partitions(task, catalog)
    is_serial = task.name in catalog.tasks and catalog.tasks[task.name].serial
    # A nonce is repeated only to the same partition.
    return former if task.idempotency_key or is_serial or current != partition else []
