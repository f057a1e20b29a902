"""The schedules of `AppTester`. They make the same decisions as in a cluster, on its virtual clock."""

from __future__ import annotations

import asyncio
import json
import math
import secrets
from collections import defaultdict
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from coordinator.api.v1 import task_pb2
from coordinator.api.v1.schedule_pb2 import ScheduleDefinition, ScheduleStatus
from coordinator.features.schedules import status as decide
from coordinator.features.schedules.model import Schedule
from coordinator.features.schedules.rate import check_rate, runs_per_minute
from coordinator.features.schedules.status import Rows
from worker_agent.sdk.in_memory.clock import VirtualClock
from worker_agent.sdk.outbox import changed_rates
from worker_agent.sdk.runner import describe_error

Start = Callable[[str, Mapping[str, Any], str, str, Callable[[asyncio.Task[Any]], None]], None]
"""Runs a task with a name, arguments, user and id, and calls a function when it has ended."""


class VirtualSchedules:
    """The schedules of all users of one tester."""

    def __init__(self, clock: VirtualClock, start: Start) -> None:
        self._clock = clock
        self._start = start
        self._rows: defaultdict[str, dict[str, Rows]] = defaultdict(dict)

    def rates(self, user: str) -> dict[str, float]:
        """Return the `runs_per_minute` of the schedules that count towards a user's limits."""
        found = self._rows[user].values()
        return {each.name: runs_per_minute(each.definition.SerializeToString()) for each in found if each.definition}

    def check(self, user: str, changes: Mapping[str, str | None]) -> None:
        """Raise TooManySchedules if concurrent turns have left no room for `Changes.schedules`."""
        if changes:
            check_rate(self.rates(user), changed_rates(changes))

    def describe(self, user: str) -> dict[str, Schedule]:
        """Return a user's schedules by name."""
        found = {name: decide.describe(rows) for name, rows in sorted(self._rows[user].items())}
        return {name: Schedule.from_proto(user, info) for name, info in found.items() if info.definition.task}

    def commit(self, user: str, changes: Mapping[str, str | None]) -> None:
        """Apply `Changes.schedules`."""
        for name, text in changes.items():
            definition = ScheduleDefinition.FromString(bytes.fromhex(text)) if text else None
            if definition is not None:
                definition.changed_unix_ms = self._clock.now_ms
            status = self._rows[user][name].status if name in self._rows[user] else ScheduleStatus()
            self._rows[user][name] = Rows(name, definition, status)
            decide.adopt(user, self._rows[user][name])
            self._plan(user, name)

    def _plan(self, user: str, name: str) -> None:
        rows = self._rows[user][name]
        if decide.is_spent(rows):
            decide.retire(rows)
            rows = self._rows[user][name] = rows._replace(definition=None)
        if not decide.has_open_run(rows.status) and (at_ms := decide.idle_until_ms(rows)) < math.inf:
            self._clock.call_at(int(at_ms), partial(self._on_time, user, name))

    def _on_time(self, user: str, name: str) -> None:
        rows = self._rows[user].get(name)
        if rows is None or decide.has_open_run(rows.status) or decide.idle_until_ms(rows) > self._clock.now_ms:
            return
        if (definition := rows.definition) is None:
            del self._rows[user][name]
            return
        decide.claim(user, rows, task_id := secrets.token_hex(12), self._clock.now_ms)
        self._start(definition.task, json.loads(definition.arguments), user, task_id, partial(self._on_end, user, name))

    def _on_end(self, user: str, name: str, run: asyncio.Task[Any]) -> None:
        if run.cancelled():  # The tester is closing.
            return
        task = task_pb2.Task(state=task_pb2.TASK_STATE_SUCCEEDED, finished_unix_ms=self._clock.now_ms)
        if error := run.exception():
            task.state, task.error = task_pb2.TASK_STATE_FAILED, describe_error(error)
        decide.finish(user, self._rows[user][name], task)
        self._plan(user, name)
