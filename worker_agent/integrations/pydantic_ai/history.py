"""The capability `History`, which stores a conversation as its turns happen, without the agent's system prompt."""

from __future__ import annotations

from collections.abc import Sequence
from contextvars import ContextVar
from itertools import dropwhile
from typing import Any, NamedTuple

from pydantic_ai import (
    AgentRunResult,
    DeferredToolRequests,
    PendingModelResponse,
    RunContext,
    UserError,
    UserPromptNode,
)
from pydantic_ai import durable_exec as durable
from pydantic_ai import messages as parts
from pydantic_ai.capabilities import AbstractCapability, WrapRunHandler

from coordinator.common.runtime.variables import setting
from worker_agent.integrations.common.history import Conversation, Format, MessageLog, TurnLog
from worker_agent.integrations.common.versions import began_since
from worker_agent.integrations.pydantic_ai.messages import (
    DIALECT,
    EARLIER_DIALECT,
    NAMES_VERSION_MIN,
    answer_calls,
    dump,
    stable_digest,
    tool_names,
)
from worker_agent.integrations.pydantic_ai.system_prompt import without_system_prompt
from worker_agent.runtime.llm.fitting import ConversationSource
from worker_agent.sdk.context import Context

_OUTPUT_ACCEPTED = "Final result processed."


class RunTurn(NamedTuple):
    run_id: str | None
    turn: TurnLog
    source: ConversationSource | None
    """The source of the history if the run continues a thread or a chat client's conversation, or else None."""


current_turn: ContextVar[RunTurn | None] = ContextVar("turn", default=None)
"""The turn that is being stored by the innermost agent run that has a `History`."""


class History(AbstractCapability[Any]):
    """A conversation in the user's state. As a capability of a run, it stores the turn as it happens.

        history = History(ctx)
        await agent.run(message, message_history=await history.load(), capabilities=[history])

    Args:
        ctx: The handler's context.
        key: The state key.
    """

    def __init__(self, ctx: Context, key: str = "history") -> None:
        form = Format("tool_call_id", "content", answer_calls, DIALECT)
        self._log = MessageLog(ctx, key, form)
        if not began_since(ctx, cluster_version=NAMES_VERSION_MIN):
            self._log.form = form._replace(dialect=EARLIER_DIALECT)
        self._loaded: Conversation | None = None
        """What `load` has read, until a run begins."""
        self._output_tools: set[str] = set()

    async def load(self) -> list[parts.ModelMessage]:
        """Return the messages, to pass as `message_history`. In a thread, a summary stands for the oldest ones."""
        self._loaded = await self._log.read()
        return parts.ModelMessagesTypeAdapter.validate_python(self._loaded.messages)

    async def add(self, messages: Sequence[parts.ModelMessage]) -> None:
        """Add messages that do not come from a run with this capability.

        Args:
            messages: The messages, oldest first.
        """
        await TurnLog(self._log).save(dump(without_system_prompt(messages)), is_end=True)

    async def clear(self) -> None:
        """Delete the conversation."""
        self._loaded = None
        await self._log.clear()

    async def wrap_run(self, ctx: RunContext[Any], *, handler: WrapRunHandler) -> AgentRunResult[Any]:
        """See `AbstractCapability.wrap_run`."""
        if not durable.BaseDurabilityCapability.from_run_context(ctx):
            raise UserError("History needs a durable agent; add Durability() to the agent's capabilities")
        loaded = self._loaded
        self._loaded = None
        turn = TurnLog(self._log, stable_digest(ctx.prompt), base={})
        with setting(current_turn, RunTurn(ctx.run_id, turn, loaded.source if loaded else None)):
            result = await handler()
        messages = dump(without_system_prompt(result.new_messages()))
        # `run_stream` keeps the results of its last calls to itself. A run that is to be resumed keeps them open.
        if messages and not isinstance(result.output, DeferredToolRequests | PendingModelResponse):
            output_calls = [each for each in messages[-1]["parts"] if each.get("tool_name") in self._output_tools]
            results = {each["tool_call_id"]: _OUTPUT_ACCEPTED for each in output_calls} | turn.results
            messages += answer_calls(messages[-1:], results)
        await turn.save(messages, is_end=True)
        return result

    async def before_node_run(self, ctx: RunContext[Any], *, node: Any) -> Any:
        """See `AbstractCapability.before_node_run`."""
        self._output_tools = tool_names(ctx, "output")
        has_new_prompt = isinstance(node, UserPromptNode) and node.user_prompt is not None
        if has_new_prompt and not node.deferred_tool_results and answer_calls(dump(ctx.messages[-2:]), {}):
            # The user has passed over a deferred call. Pydantic AI would refuse this and every later prompt.
            ctx.messages[:] = parts.repair_messages(ctx.messages)
        return node


def turn_of(run: RunContext[Any]) -> TurnLog | None:
    """Return the log that stores this run's turn, or None if the run has no `History` of its own.

    A nested agent inherits `current_turn`, but must not write to the outer run's history.
    """
    innermost = current_turn.get()
    return innermost.turn if innermost and innermost.run_id == run.run_id else None


async def save_so_far(run: RunContext[Any], response: parts.ModelResponse | None = None) -> None:
    """Store the run's messages, and its latest `response` if they lack that."""
    turn = turn_of(run)
    if turn:
        own_messages = list(dropwhile(lambda each: each.run_id != run.run_id, run.messages))
        if response and not isinstance(run.messages[-1], parts.ModelResponse) and run.run_step:
            own_messages.append(response)
        await turn.save(dump(without_system_prompt(own_messages)))
