"""Find the turns that a used-up budget holds up. Pure.

Other tasks wait until the budget renews. A turn ends instead, because nobody wants its reply only next month.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice

from coordinator.api.v1 import task_pb2
from coordinator.api.v1.dispatch_pb2 import AttemptResult
from coordinator.api.v1.journal_pb2 import TaskRow
from coordinator.fleet.tasks.notices import OVER_BUDGET, over_budget_text
from coordinator.fleet.tasks.waits import WAIT_S_MAX
from worker_agent.tasks.dispatcher.entries import Phase
from worker_agent.tasks.owner.context import OwnerContext
from worker_agent.tasks.owner.residents import Residents
from worker_agent.tasks.owner.store.live import LiveTask, awaited_ids
from worker_agent.tasks.owner.store.table import TaskTable
from worker_agent.tasks.owner.store.tenant import Tenant

EXAMINED_MAX = 100
"""The most tasks that `turns_behind` examines: the throttled task, and those that are blocked with it."""
DEPTH_MAX = 10
"""How many levels of a blocked task's chain of callers are searched for a turn that awaits it."""


class Budgets:
    """Decides which of one shard's tasks end when their user is over budget."""

    def __init__(self, context: OwnerContext, *, table: TaskTable, residents: Residents) -> None:
        self._context = context
        self._table = table
        self._residents = residents

    def is_awaited_by_user(self, task: task_pb2.Task) -> bool:
        """Return whether a task is a turn, comes from a user's token, or may be a chat or MCP client's call."""
        if task.thread or task.fails_over_budget:
            return True
        definition = self._context.catalog.tasks.get(task.name)
        is_offered = definition is not None and bool(definition.chat or definition.mcp)
        return is_offered and not task.parent_id and not task.schedule

    def result_for(self, task: task_pb2.Task, renews_unix_ms: int) -> AttemptResult:
        """Return the attempt result that fails a turn because its user is over budget until `renews_unix_ms`."""
        latest_ms = self._context.clock.wall_ms() + 1000 * WAIT_S_MAX
        plausible_ms = min(max(0, renews_unix_ms), int(latest_ms))  # An instance has sent it.
        text = over_budget_text(self._context.catalog, task.name, plausible_ms)
        return AttemptResult(outcome=task_pb2.ATTEMPT_OUTCOME_REJECTED, error=text, error_code=OVER_BUDGET)

    def turns_behind(self, throttled: LiveTask) -> list[str]:
        """Return the ids of the turns that cannot go on before a throttled task does."""
        tenant = throttled.tenant
        turn_ids: dict[str, None] = {}
        for task_id in islice(self._held_ids(throttled), EXAMINED_MAX):
            row = self._table.row(tenant, task_id)
            turn = self._turn_above(tenant, row) if row else None
            if turn:
                turn_ids[turn.task.id] = None
        return list(turn_ids)

    def _held_ids(self, throttled: LiveTask) -> Iterator[str]:
        yield throttled.id
        resident = self._residents.find(throttled.tenant, throttled.name) if throttled.is_resident else None
        if resident:
            yield from (each.id for each in resident.turns if each.phase is Phase.WAKING)
        yield from (each.id for each in self._context.dispatcher.pool(throttled.pool).throttled_with(throttled))

    def _turn_above(self, tenant: Tenant, row: TaskRow) -> TaskRow | None:
        """Return the task itself if it is a turn, or else the turn that awaits it, directly or through other tasks."""
        for _ in range(DEPTH_MAX):
            if self.is_awaited_by_user(row.task):
                return row
            caller = self._table.row(tenant, row.task.caller_id) if row.task.caller_id else None
            if caller is None:
                return None
            awaited = awaited_ids(caller.task, self._table.entries.get(caller.task.id))
            if (row.item_id or row.task.id) not in awaited:  # It is background work, which can wait.
                return None
            row = caller
        return None
