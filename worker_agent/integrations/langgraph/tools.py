"""Record each tool call of a ToolNode separately, where LangGraph would record only the whole node.

LangGraph matches interrupts with their answers, and subgraphs with their checkpoints, through counters that all calls
of a node share. Skipping a finished call would shift these counters, so each call gets its own.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from typing import Any

from langchain_core.messages import ToolMessage
from langchain_core.runnables.config import var_child_runnable_config
from langgraph._internal._constants import (
    CONFIG_KEY_CALL,
    CONFIG_KEY_RESUME_MAP,
    CONFIG_KEY_SCRATCHPAD,
    CONFIG_KEY_SEND,
    CONFIG_KEY_TASK_ID,
    RESUME,
)
from langgraph.errors import GraphInterrupt
from langgraph.types import Command, Interrupt

from worker_agent.integrations.langgraph.questions import Asker
from worker_agent.integrations.langgraph.run import GraphRun, current_run
from worker_agent.integrations.langgraph.thread import VALUE, Row
from worker_agent.integrations.langgraph.transcript import CALL_KEY
from worker_agent.runtime.replay.entries.identity import digest
from worker_agent.sdk.adapter import block_on

_UNRECORDED = object()


async def acall_tool(node: Any, function: Callable[..., Any], tool_call: Any, input_type: str, runtime: Any) -> Any:
    """Replace `ToolNode._arun_one`. `function` is the original."""
    run = current_run.get()
    if not run or asyncio.get_running_loop() is not run.loop:
        return await function(node, tool_call, input_type, runtime)
    ended = run.loop.create_future()
    run.tool_calls.add(ended)
    try:
        call = _Call(run, tool_call, runtime.config)
        recorded = await call.begin()
        if recorded is not _UNRECORDED:
            return recorded
        async with run.adapter.working(tool_call["name"], role="tool"):
            try:
                with call.running() as asker:
                    result = await function(node, tool_call, input_type, runtime)
                    asker.has_failed = _is_error(result)
            except GraphInterrupt:
                await call.record_answers()
                raise
            return await call.finish(result)
    finally:
        run.tool_calls.remove(ended)
        ended.set_result(None)


def call_tool(node: Any, function: Callable[..., Any], tool_call: Any, input_type: str, runtime: Any) -> Any:
    """Replace `ToolNode._run_one`. `function` is the original."""
    run = current_run.get()
    if not run:
        return function(node, tool_call, input_type, runtime)
    call = _Call(run, tool_call, runtime.config)
    recorded = block_on(call.begin())
    if recorded is not _UNRECORDED:
        return recorded
    try:
        with call.running() as asker:
            result = function(node, tool_call, input_type, runtime)
            asker.has_failed = _is_error(result)
    except GraphInterrupt:
        block_on(call.record_answers())
        raise
    return block_on(call.finish(result))


def _is_error(result: Any) -> bool:
    return isinstance(result, ToolMessage) and result.status == "error"


def call_key(tool_call: Any) -> str:
    """Identify a call within its node. Some models repeat their ids."""
    return f"/{tool_call['id']}/{digest([tool_call['name'], repr(tool_call['args'])])[:8]}"


class _Call:
    """One tool call of one LangGraph task."""

    def __init__(self, run: GraphRun, tool_call: Any, config: Any) -> None:
        self._run = run
        self._tool_call = tool_call
        self._config = config
        self._settings = config["configurable"]
        self._owner = f"{self._settings[CONFIG_KEY_TASK_ID]}/{tool_call['id']}/"
        self._id = self._settings[CONFIG_KEY_TASK_ID] + call_key(tool_call)
        self._node = run.transcript.nodes.get(self._settings[CONFIG_KEY_TASK_ID]) if run.transcript else None
        self._answers: list[Any] = []
        self._uses_tasks = self._is_asking = False

    async def begin(self) -> Any:
        """Return the recorded result. Otherwise collect the answers to its interrupts, and return _UNRECORDED."""
        run = self._run
        results = run.thread.find("result", "", self._id)
        if results and self._node:
            self._node.result(run.load(results[-1].refs[VALUE]))  # It was shown with that row.
        # The @tasks of a call are recorded and numbered by the whole node, so such a call must run again.
        if results and not results[-1].uses_tasks:
            return _restore(run.load(results[-1].refs[VALUE]))
        answers = run.thread.find("answers", "", self._id)
        if answers:
            self._answers = run.load(answers[-1].refs[VALUE])
        given = self._settings.get(CONFIG_KEY_RESUME_MAP) or {}
        if self._interrupt_id in given:
            self._answers.append(given[self._interrupt_id])
            await self.record_answers()
        run.start_work(self._owner, f"tool {self._tool_call['name']}")
        return _UNRECORDED

    async def record_answers(self) -> None:
        """Record the answers so far, and whether the call waits for another."""
        refs = {VALUE: self._run.dump(self._answers)}
        await self._run.record([Row("answers", namespace="", id=self._id, info=[self._is_asking], refs=refs)])

    @property
    def _interrupt_id(self) -> str:
        return self._id_of(len(self._answers))

    def _id_of(self, index: int) -> str:
        return digest([self._id, index])

    @contextmanager
    def running(self) -> Iterator[Asker]:
        """Give the call its own counters, and its interrupts their own ids."""
        questions = itertools.count()
        subgraphs = itertools.count(int(digest(self._id)[:8], 16))  # Far from those of the node's other calls.
        scratchpad = replace(
            self._settings[CONFIG_KEY_SCRATCHPAD],
            resume=list(self._answers),
            get_null_resume=lambda _=False: None,
            interrupt_counter=partial(next, questions),
            subgraph_counter=partial(next, subgraphs),
        )
        own = {CONFIG_KEY_SCRATCHPAD: scratchpad, CONFIG_KEY_SEND: self._send, CONFIG_KEY_CALL: self._start_task}
        self._config["configurable"] = self._settings | own | {CALL_KEY: self._id.partition("/")[2]}
        name = f"tool {self._tool_call['name']!r}"
        asker = Asker(self._run, name, settings=self._settings, answer_count=len(self._answers), id_of=self._id_of)
        token = var_child_runnable_config.set(self._config)
        try:
            with asker.running():
                yield asker
        except GraphInterrupt as error:
            if next(questions) <= len(self._answers):  # It comes from a subgraph.
                raise
            [asked] = error.args[0]
            self._is_asking = True
            self._run.asking[self._interrupt_id] = self._tool_call
            own_id = Interrupt(asked.value, self._interrupt_id, response_schema=asked.response_schema)
            raise GraphInterrupt((own_id,)) from None
        finally:
            var_child_runnable_config.reset(token)

    def _send(self, writes: Sequence[tuple[str, Any]]) -> None:
        self._settings[CONFIG_KEY_SEND]([write for write in writes if write[0] != RESUME])

    def _start_task(self, *args: Any, **kwargs: Any) -> Any:
        self._uses_tasks = True
        return self._settings[CONFIG_KEY_CALL](*args, **kwargs)

    async def finish(self, result: Any) -> Any:
        """Record the result, and return it."""
        row = Row("result", namespace="", id=self._id, info=[self._uses_tasks], refs={VALUE: self._run.dump(result)})
        events = self._node.result(result, is_denied=any(each is False for each in self._answers)) if self._node else ()
        await self._run.record([row], "" if self._uses_tasks else self._owner, events)
        return result


def _restore(result: Any) -> Any:
    if isinstance(result, list):
        return [_restore(each) for each in result]
    # ToolNode compares this string by identity.
    is_for_parent = isinstance(result, Command) and result.graph == Command.PARENT
    return replace(result, graph=Command.PARENT) if is_for_parent else result
