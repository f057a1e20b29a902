"""Run a node or a @task under the rules for answers (questions.py), and for a yes (permits.py)."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from dataclasses import replace
from functools import partial
from typing import Any

from langgraph._internal._constants import CONFIG_KEY_SCRATCHPAD
from langgraph.types import RetryPolicy, _interrupt_id

from worker_agent.errors import NonDeterministic, OutcomeUnknown, Throttled
from worker_agent.integrations.langgraph.permits import Permit, may_repeat
from worker_agent.integrations.langgraph.questions import Asker, find_interrupt, is_yes
from worker_agent.integrations.langgraph.run import GraphRun
from worker_agent.integrations.langgraph.tools import approved_calls
from worker_agent.integrations.langgraph.typed_questions import repeat_if_unanswered
from worker_agent.sdk.adapter import block_on


class NodeRun:
    """One execution of a LangGraph task, including the retries of its `retry_policy`."""

    def __init__(self, run: GraphRun, task: Any) -> None:
        settings = task.config["configurable"]
        self._run = run
        self._task = task
        self._answers = list(settings[CONFIG_KEY_SCRATCHPAD].resume)
        self._id_of = partial(_interrupt_id, settings["checkpoint_ns"])
        is_repeatable = may_repeat(task.config.get("metadata"))
        has_yes = any(is_yes(run, answer, self._id_of(index)) for index, answer in enumerate(self._answers))
        self.permit = Permit(run, task.id) if has_yes and not is_repeatable and not run.is_probe else None
        self._is_called = task.path[-1] is True
        self._is_repeatable = is_repeatable
        self._asker = Asker(
            run,
            f"node {task.name!r}",
            kind="task" if self._is_called else "node",
            settings=settings,
            answer_count=len(self._answers),
            id_of=self._id_of,
            permit=self.permit,
            may_repeat=is_repeatable,
        )

    @asynccontextmanager
    async def running(self) -> AsyncIterator[Any]:
        """Yield the task for LangGraph to run in the block, on the handler's event loop."""
        self._check_start()
        await self._take_answers()
        try:
            with self._checking_questions():
                yield self._guarded_task()
        except (Exception, Throttled) as error:
            if self.permit:
                await self.permit.on_stop(error)
            raise

    @contextmanager
    def running_in_thread(self) -> Iterator[Any]:
        """Like `running`, in any other OS thread."""
        self._check_start()
        if self._answers:
            block_on(self._take_answers())
        try:
            with self._checking_questions():
                yield self._guarded_task()
        except (Exception, Throttled) as error:
            if self.permit:
                block_on(self.permit.on_stop(error))
            raise

    def _check_start(self) -> None:
        # LangGraph is starting a node's error handler, or a node has caught its subgraph's error.
        if self._run.refusal:
            raise self._run.refusal
        self._run.denials.end_stuck_turn()
        repeat_if_unanswered(self._run, self._task.id)
        # A finished @task does not start again, so only its id tells it from a later call of the same function.
        self._asker.report_start(self._task.name, call_id=self._task.id if self._is_called else "")

    async def _take_answers(self) -> None:
        """Record what the node's answers allow. Raises OutcomeUnknown if it has started with its yes before."""
        if self.permit and not await self.permit.take():
            self._asker.forbid_retries()
            raise OutcomeUnknown(
                f"node {self._task.name!r} got a yes and did not finish, so its outcome is unknown, and it does not "
                "run again; check what it has done. To let a retry go on, put its action in a step or a @task, or "
                'declare it safe to repeat with metadata={"at_most_once": False}'
            )
        for index, answer in enumerate(self._answers):
            question = find_interrupt(self._run, self._id_of(index))
            rows = approved_calls(question.value, answer, self._task.input) if question else []
            if rows:
                await self._run.record(rows)

    @contextmanager
    def _checking_questions(self) -> Iterator[None]:
        name = f"node {self._task.name!r}"
        try:
            with (
                self._run.adapter.changing_files(self._task.id, name, may_repeat=self._is_repeatable),
                self._asker.running(),
            ):
                yield
        except Exception as error:
            if error is self._run.refusal or isinstance(error, NonDeterministic):
                self._task.writes.clear()  # LangGraph would store them with the error.
            raise

    def _guarded_task(self) -> Any:
        """Return the task with a first retry policy, which gives up if a retry would repeat what must run once."""
        if not self._task.retry_policy:
            return self._task
        give_up = RetryPolicy(max_attempts=1, retry_on=lambda _: not self._asker.begin_retry())
        return replace(self._task, retry_policy=[give_up, *self._task.retry_policy])
