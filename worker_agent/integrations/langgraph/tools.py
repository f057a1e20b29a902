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

from worker_agent.integrations.langgraph.run import GraphRun, current_run
from worker_agent.integrations.langgraph.thread import VALUE, Row
from worker_agent.integrations.langgraph.transcript import CALL_KEY
from worker_agent.runtime.replay.identity import digest
from worker_agent.sdk.adapter import block_on


async def acall_tool(node: Any, function: Callable[..., Any], tool_call: Any, input_type: str, runtime: Any) -> Any:
    """Replace `ToolNode._arun_one`. `function` is the original."""
    if not (run := current_run.get()) or asyncio.get_running_loop() is not run.loop:
        return await function(node, tool_call, input_type, runtime)
    run.tool_calls.add(ended := run.loop.create_future())
    try:
        if results := await (call := _Call(run, tool_call, runtime.config)).begin():
            return results[0]
        async with run.adapter.working(tool_call["name"], role="tool"):
            try:
                with call.running():
                    result = await function(node, tool_call, input_type, runtime)
            except GraphInterrupt:
                await call.record_answers()
                raise
            return await call.finish(result)
    finally:
        run.tool_calls.remove(ended)
        ended.set_result(None)


def call_tool(node: Any, function: Callable[..., Any], tool_call: Any, input_type: str, runtime: Any) -> Any:
    """Replace `ToolNode._run_one`. `function` is the original."""
    if not (run := current_run.get()):
        return function(node, tool_call, input_type, runtime)
    if results := block_on((call := _Call(run, tool_call, runtime.config)).begin()):
        return results[0]
    try:
        with call.running():
            result = function(node, tool_call, input_type, runtime)
    except GraphInterrupt:
        block_on(call.record_answers())
        raise
    return block_on(call.finish(result))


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

    async def begin(self) -> list[Any]:
        """Return the recorded result in a list, if there is one. Otherwise collect the answers to its interrupts."""
        if (rows := self._run.thread.find("result", "", self._id)) and self._node:
            self._node.result(self._run.load(rows[-1].refs[VALUE]))  # It was shown with that row.
        # The @tasks of a call are recorded and numbered by the whole node, so such a call must run again.
        if rows and not rows[-1].info[0]:
            return [_restore(self._run.load(rows[-1].refs[VALUE]))]
        if rows := self._run.thread.find("answers", "", self._id):
            self._answers = self._run.load(rows[-1].refs[VALUE])
        if self._interrupt_id in (given := self._settings.get(CONFIG_KEY_RESUME_MAP) or {}):
            self._answers.append(given[self._interrupt_id])
            await self.record_answers()
        return []

    async def record_answers(self) -> None:
        """Record the answers so far, and whether the call waits for another."""
        await self._run.record(
            [Row("answers", "", self._id, [self._is_asking], {VALUE: self._run.dump(self._answers)})]
        )

    @property
    def _interrupt_id(self) -> str:
        return digest([self._id, len(self._answers)])

    @contextmanager
    def running(self) -> Iterator[None]:
        """Give the call its own counters, and its interrupts their own ids."""
        questions, subgraphs = itertools.count(), itertools.count(int(digest(self._id)[:8], 16))
        scratchpad = replace(
            self._settings[CONFIG_KEY_SCRATCHPAD],
            resume=list(self._answers),
            get_null_resume=lambda _=False: None,
            interrupt_counter=partial(next, questions),
            subgraph_counter=partial(next, subgraphs),
        )
        own = {CONFIG_KEY_SCRATCHPAD: scratchpad, CONFIG_KEY_SEND: self._send, CONFIG_KEY_CALL: self._start_task}
        self._config["configurable"] = self._settings | own | {CALL_KEY: self._id.partition("/")[2]}
        token = var_child_runnable_config.set(self._config)
        try:
            yield
        except GraphInterrupt as error:
            if next(questions) <= len(self._answers):  # It comes from a subgraph.
                raise
            [asked], self._is_asking = error.args[0], True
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
        row = Row("result", "", self._id, [self._uses_tasks], {VALUE: self._run.dump(result)})
        events = self._node.result(result, is_denied=any(each is False for each in self._answers)) if self._node else ()
        await self._run.record([row], "" if self._uses_tasks else self._owner, events)
        return result


def _restore(result: Any) -> Any:
    if isinstance(result, list):
        return [_restore(each) for each in result]
    # ToolNode compares this string by identity.
    is_for_parent = isinstance(result, Command) and result.graph == Command.PARENT
    return replace(result, graph=Command.PARENT) if is_for_parent else result
