"""Record each call of a ToolNode by itself, where LangGraph would record only the whole node.

The calls of a node share counters that match them with their answers and subgraphs, in the order in which they happen
to ask. Skipping a finished call would shift these, so each call gets its own.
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
from langgraph.prebuilt import ToolNode
from langgraph.pregel import Pregel
from langgraph.types import Command, Interrupt

from worker_agent.sdk.integrations.langgraph.run import Run, current_run
from worker_agent.sdk.integrations.langgraph.storage import block_on
from worker_agent.sdk.integrations.langgraph.thread import VALUE, Row
from worker_agent.sdk.replay.identity import digest


def record_tool_calls(graph: Pregel[Any, Any, Any, Any]) -> None:
    """Change the ToolNodes of a graph and its subgraphs. Outside a durable graph they behave as before."""
    for node in graph.nodes.values():
        # `wrap_tool_call` would also change which errors the node handles.
        if isinstance(tools := node.bound, ToolNode) and "_run_one" not in vars(tools):
            vars(tools).update(_run_one=partial(_call, tools._run_one), _arun_one=partial(_acall, tools._arun_one))
        for subgraph in node.subgraphs:
            if isinstance(subgraph, Pregel):
                record_tool_calls(subgraph)


async def _acall(function: Callable[..., Any], tool_call: Any, input_type: str, runtime: Any) -> Any:
    if not (run := current_run.get()):
        return await function(tool_call, input_type, runtime)
    run.tool_calls.add(ended := asyncio.get_running_loop().create_future())
    try:
        if results := await (call := _Call(run, tool_call, runtime.config)).begin():
            return results[0]
        with call.running():
            result = await function(tool_call, input_type, runtime)
        await call.finish(result)
        return result
    finally:
        run.tool_calls.remove(ended)
        ended.set_result(None)


def _call(function: Callable[..., Any], tool_call: Any, input_type: str, runtime: Any) -> Any:
    if not (run := current_run.get()):
        return function(tool_call, input_type, runtime)
    if results := block_on((call := _Call(run, tool_call, runtime.config)).begin()):
        return results[0]
    with call.running():
        result = function(tool_call, input_type, runtime)
    block_on(call.finish(result))
    return result


class _Call:
    """One tool call of one LangGraph task."""

    def __init__(self, run: Run, tool_call: Any, config: Any) -> None:
        self._run = run
        self._config = config
        self._settings = config["configurable"]
        self._owner = f"{self._settings[CONFIG_KEY_TASK_ID]}/{tool_call['id']}/"
        # Some models leave out the ids, or repeat them.
        self._id = self._owner + digest([tool_call["name"], repr(tool_call["args"])])[:8]
        self._answers: list[Any] = []
        self._uses_tasks = False

    async def begin(self) -> list[Any]:
        """Return the recorded result in a list, if there is one. Otherwise collect the answers to its interrupts."""
        if rows := self._run.thread.find("result", "", self._id):
            return [_restore(self._run.load(rows[-1].refs[VALUE]))]
        if rows := self._run.thread.find("answers", "", self._id):
            self._answers = self._run.load(rows[-1].refs[VALUE])
        if self._interrupt_id in (given := self._settings.get(CONFIG_KEY_RESUME_MAP) or {}):
            self._answers.append(given[self._interrupt_id])
            self._run.hold([Row("answers", "", self._id, [], {VALUE: self._run.dump(self._answers)})])
        return []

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
        self._config["configurable"] = self._settings | own
        token = var_child_runnable_config.set(self._config)
        try:
            yield
        except GraphInterrupt as error:
            if next(questions) <= len(self._answers):  # It comes from a subgraph.
                raise
            [asked] = error.args[0]
            own_id = Interrupt(asked.value, self._interrupt_id, response_schema=asked.response_schema)
            raise GraphInterrupt((own_id,)) from None
        finally:
            var_child_runnable_config.reset(token)

    def _send(self, writes: Sequence[tuple[str, Any]]) -> None:
        self._settings[CONFIG_KEY_SEND]([write for write in writes if write[0] != RESUME])

    def _start_task(self, *args: Any, **kwargs: Any) -> Any:
        self._uses_tasks = True
        return self._settings[CONFIG_KEY_CALL](*args, **kwargs)

    async def finish(self, result: Any) -> None:
        """Record the result, unless the call has used `@task`s, which are recorded and numbered by the whole node."""
        if not self._uses_tasks:
            await self._run.record([Row("result", "", self._id, [], {VALUE: self._run.dump(result)})], self._owner)


def _restore(result: Any) -> Any:
    if isinstance(result, list):
        return [_restore(each) for each in result]
    # ToolNode compares this string by identity.
    is_for_parent = isinstance(result, Command) and result.graph == Command.PARENT
    return replace(result, graph=Command.PARENT) if is_for_parent else result
