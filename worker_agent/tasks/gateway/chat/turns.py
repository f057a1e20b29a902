"""Decide whether a chat request is a new turn or a retry.

The official clients repeat a request after a lost connection, and send no idempotency key, only a count of their
retries. A first request is therefore always a new turn, and carries a digest of itself. A retry looks for the user's
newest task with that digest. If there is one, the retry either belongs to it, or is a new, identical message whose
first request never arrived. It joins the task if that has lost its caller, and is otherwise refused.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections import Counter
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, suppress

from cachetools import TTLCache

from coordinator.api.v1 import task_pb2
from coordinator.common.model import Clock
from coordinator.common.model.errors import TaskNotFound
from coordinator.features.tasks.edge.model import PROXY_KEY_PREFIX
from coordinator.features.tasks.model import FINAL_STATES, find_definition
from coordinator.features.tasks.router import TaskRouter
from worker_agent.tasks.gateway.chat.request import InvalidParameter

DIGEST_KEY = "chat-request"
"""In a task's trace context."""
RETRY_WINDOW_S = 1_900
"""The official clients make three requests of up to ten minutes each."""
SEARCHED_MAX = 100
ABANDONED_S = 30.0
"""Longer than the clients' pause before a retry."""


def has_own_key(headers: Mapping[str, str]) -> bool:
    """Return whether the client sent an Idempotency-Key. One that a proxy has added changes with every retry."""
    key = headers.get("Idempotency-Key", "")
    return bool(key) and not key.startswith(PROXY_KEY_PREFIX)


class Turns:
    """Starts turns, and remembers which ones have a caller at this gateway."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._submitting: dict[asyncio.Task[str], tuple[str, str]] = {}
        """The user and digest of each submission in progress."""
        self._attended = Counter[str]()
        self._abandoned: TTLCache[str, None] = TTLCache(10_000, ABANDONED_S)

    @asynccontextmanager
    async def attend(
        self, router: TaskRouter, submission: task_pb2.TaskSubmission, digest: str, headers: Mapping[str, str]
    ) -> AsyncIterator[str]:
        """Submit a turn, or find the one that a retry belongs to, and give its id. Raises like `TaskRouter.submit`.

        A turn counts as abandoned if the block is cancelled, as it is when the caller disconnects.
        """
        submission.trace_context[DIGEST_KEY] = digest
        if key := headers.get("Idempotency-Key", ""):
            submission.idempotency_key = f"chat/{digest}/{hashlib.sha256(key.encode(errors='replace')).hexdigest()}"
        is_retry = headers.get("X-Stainless-Retry-Count", "0") != "0" and not has_own_key(headers)
        task_id = await self._find_original(router, submission, digest) if is_retry else ""
        task_id = task_id or await self._submit(router, submission, digest)
        self._abandoned.pop(task_id, None)
        self._attended[task_id] += 1
        try:
            yield task_id
        except (asyncio.CancelledError, ConnectionError):
            self._abandoned[task_id] = None
            raise
        finally:
            self._attended[task_id] -= 1
            if not self._attended[task_id]:
                del self._attended[task_id]

    async def _submit(self, router: TaskRouter, submission: task_pb2.TaskSubmission, digest: str) -> str:
        """Submit a task. If the caller leaves meanwhile, its retry must be able to wait for the outcome."""

        async def submit() -> str:
            task_id = (await router.submit(submission)).id
            self._abandoned[task_id] = None  # Until `attend` continues.
            return task_id

        def forget(done: asyncio.Task[str]) -> None:
            del self._submitting[done]
            if not done.cancelled():
                done.exception()  # Nobody may be waiting for it.

        self._submitting[work := asyncio.create_task(submit())] = submission.user, digest
        work.add_done_callback(forget)
        return await asyncio.shield(work)

    async def _find_original(self, router: TaskRouter, submission: task_pb2.TaskSubmission, digest: str) -> str:
        """Return the task that a retry belongs to, or "" if there is none. Raises InvalidParameter if unsure."""
        if earlier := [work for work, identity in self._submitting.items() if identity == (submission.user, digest)]:
            await asyncio.wait(earlier)
        recent = await router.list_tasks(
            task_pb2.ListTasksRequest(
                pool=find_definition(router.catalog.current, submission.name).pool,
                name=submission.name,
                user=submission.user,
                since_unix_ms=self._clock.wall_ms() - RETRY_WINDOW_S * 1000,
                limit=SEARCHED_MAX,
            )
        )
        for summary in recent.tasks:
            with suppress(TaskNotFound):
                if (task := await router.get(summary.id)).trace_context.get(DIGEST_KEY) != digest:
                    continue
                # Another gateway's caller cannot be seen from here. That gateway has most likely died.
                if task.id not in self._attended and (task.id in self._abandoned or task.state not in FINAL_STATES):
                    return task.id
                raise _ambiguous(f"task {task.id}, whose reply is at /v1/tasks/{task.id}")
        if len(recent.tasks) == SEARCHED_MAX:
            raise _ambiguous("one of the user's recent tasks")
        return ""


def _ambiguous(what: str) -> InvalidParameter:
    return InvalidParameter(
        f"this automatic retry may repeat {what}; send the request again for a new turn, and add an Idempotency-Key "
        "header to make retries exact",
        code="ambiguous_retry",
    )
