"""Drive the SDK's runner through one turn: its input, its approvals and its end."""

from __future__ import annotations

import json
from collections.abc import AsyncGenerator
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any, cast

import agents
from agents import Agent, RunConfig, Runner, TResponseInputItem
from pydantic_core import to_jsonable_python

from coordinator.common.model.errors import InvalidRequest
from coordinator.common.runtime.variables import setting
from worker_agent.errors import PermanentError
from worker_agent.integrations.common import snapshot, steps
from worker_agent.integrations.common.approvals import Approver, Denials, PendingCall, ask_caller, decide
from worker_agent.integrations.common.history import Json
from worker_agent.integrations.common.swaps import SwapCheck
from worker_agent.integrations.common.transcript import ToolCallTracker
from worker_agent.integrations.openai_agents import callbacks
from worker_agent.integrations.openai_agents.runner_call import RunnerCall, current_call
from worker_agent.integrations.openai_agents.session import StateSession, results_of, with_files
from worker_agent.integrations.openai_agents.tracing import guard_uploads
from worker_agent.runtime.llm.silence import reply_for_silence
from worker_agent.runtime.replay.entries.identity import digest
from worker_agent.sdk.adapter import Adapter, message_entry
from worker_agent.sdk.context import Context
from worker_agent.sdk.internals import Internals


async def run(
    ctx: Context,
    agent: Agent[Any],
    input: str | list[TResponseInputItem],
    *,
    session: StateSession | None = None,
    stream: bool | None = None,
    approve: Approver = ask_caller,
    run_config: RunConfig | None = None,
    **options: Any,
) -> agents.RunResult | agents.RunResultStreaming:
    """Run an agent like `Runner.run`, with each model call and function tool as a step, and each approval as a wait.

    Args:
        ctx: The handler's context.
        agent: The agent that starts the conversation.
        input: The user's message, or a list of input items.
        session: The conversation. The turn is stored as it happens, so it outlasts a cancellation or a failure.
        stream: Also emit the model's text to the task's caller as it arrives. By default, only in a thread.
        approve: Decides on each tool call that needs an approval.
        run_config: As for `Runner.run`.
        **options: Other arguments of `Runner.run`, such as `context`, `hooks` and `max_turns`.

    Raises:
        PermanentError: The agent uses something that a replay would repeat or skip.
        InvalidRequest: The task answers a thread or a chat client, and an agent that returns text gets a string with
            neither a `session` nor `stream=False`.
    """
    whole = StreamedRun(ctx, agent, input, _session=session, _approve=approve, _config=run_config, _options=options)
    async for _ in whole._events(stream=stream, has_reader=False):
        pass
    return cast(agents.RunResult, whole._result)


def run_streamed(
    ctx: Context,
    agent: Agent[Any],
    input: str | list[TResponseInputItem],
    *,
    session: StateSession | None = None,
    approve: Approver = ask_caller,
    run_config: RunConfig | None = None,
    **options: Any,
) -> StreamedRun:
    """See `run`."""
    return StreamedRun(ctx, agent, input, _session=session, _approve=approve, _config=run_config, _options=options)


@dataclass
class StreamedRun:
    """What `run_streamed` returns. Once the events have begun, it has the attributes of `RunResultStreaming`."""

    _ctx: Context
    _agent: Agent[Any]
    _input: str | list[TResponseInputItem]
    _session: StateSession | None
    _approve: Approver
    _config: RunConfig | None
    _options: dict[str, Any]
    _result: Any = None

    def __getattr__(self, name: str) -> Any:
        if self._result is None:
            raise AttributeError(f"the run has no {name} yet; read its stream_events() first")
        return getattr(self._result, name)

    def stream_events(self) -> AsyncGenerator[agents.StreamEvent]:
        """Run the agent, and yield its events as they happen. A replay yields them again."""
        return self._events(stream=False, has_reader=True)

    async def _events(self, *, stream: bool | None, has_reader: bool) -> AsyncGenerator[agents.StreamEvent]:
        config = self._checked_config()
        guard_uploads()
        callbacks.install()  # The app may have set a runner of its own since the import.
        current = RunnerCall(self._ctx, config=config, context=self._options.get("context"), has_reader=has_reader)
        current.first_agent = self._agent
        items = to_jsonable_python(agents.ItemHelpers.input_to_new_input_list(self._input))
        prompt = digest(items)
        start = await self._open(current, items, stream=stream)
        session = self._session
        agent = self._agent
        options: dict[str, Any] = self._options | {"session": session}
        denials: Denials | None = None
        failing_once = Adapter(self._ctx).failing_once
        try:
            if session:
                agent = await session._begin(current, agent, items)
            current.seen = snapshot.snapshot(current.context)
            while True:  # The runner returns at each request for approvals, and is then called again.
                token = await steps.draw_token(self._ctx, f"{self._agent.name}: run", prompt)
                current.token = token.value
                if not current.swap_check:
                    current.swap_check = SwapCheck(self._ctx, self._agent.name, token=token.value, prompt=prompt)
                # Disable tracing in a replay, because the attempt that began this part has uploaded its trace.
                current.config = replace(config, tracing_disabled=config.tracing_disabled or not token.is_new)
                options["run_config"] = current.config
                with setting(current_call, current), setting(steps.is_in_agent_run, True), failing_once():
                    if current.stream is not False or has_reader:
                        await callbacks.record_loaded_agent(agent)  # `run_streamed` is not async, so it cannot.
                        self._result = current.result = Runner.run_streamed(agent, start, **options)
                    else:
                        self._result = await Runner.run(agent, start, **options)
                if current.result:
                    with failing_once():
                        async for event in current.result.stream_events():
                            yield event
                if not self._result.interruptions:
                    break
                start = self._result.to_state()
                options.pop("context", None)  # The state has it, together with the approvals.
                denials = denials or Denials(self._ctx, token.value)
                await self._ask(current, start, denials)
            await self._store_end(current)
            if current.transcript or current.source:
                await self._end_silence(current)
        except (agents.InputGuardrailTripwireTriggered, agents.OutputGuardrailTripwireTriggered) as error:
            if current.transcript and (current.emits_text or has_reader) and await current.keeps_draft():
                await Adapter(self._ctx).show("discard reply", None, [message_entry(is_reset=True)])
            # A private run may have any other input.
            if current.transcript and isinstance(error, agents.InputGuardrailTripwireTriggered):
                await Internals(self._ctx).refuse_turn()
            raise
        finally:
            if current.result and not current.result.is_complete:
                current.result.cancel()
            if session and session._run is current:
                session._run = None
            if self._config is None:  # The default provider belongs to this run alone.
                await current.config.model_provider.aclose()

    def _checked_config(self) -> RunConfig:
        """Return the run's configuration. Raises PermanentError for what a replay could not repeat."""
        if not isinstance(self._session, StateSession | None):
            raise PermanentError(
                f"a replay would add each message to a {type(self._session).__name__} again; use StateSession"
            )
        config = RunConfig(**self._config) if isinstance(self._config, dict) else self._config or RunConfig()
        if config.sandbox:
            raise PermanentError("a replay cannot restore a sandbox; use shell_tool(), or Runner.run in one ctx.step")
        if config.input_queue:
            raise PermanentError("a replay would lose the messages of an input_queue; post them to a thread instead")
        return config

    async def _open(self, current: RunnerCall, items: list[Json], *, stream: bool | None) -> Any:
        """Decide whether the run replies to the user's message. Return the runner's input, then with attachments."""
        adapter = Adapter(self._ctx)
        if not self._ctx.thread:
            current.stream = bool(stream)
        is_nested = bool(current_call.get() or steps.is_in_agent_run.get() or adapter.step_name)
        if is_nested or not adapter.is_in_conversation:
            return self._input

        may_be_reply = (current.has_reader or stream is not False) and self._agent.output_type in (None, str)
        # In a conversation's first turn, `previous_response_id` is None.
        provider_has_history = bool(self._options.get("conversation_id")) or "previous_response_id" in self._options
        if may_be_reply and isinstance(self._input, str) and not self._session and not provider_has_history:
            raise InvalidRequest(
                "an agent runs without a history in a conversation; pass session=StateSession(ctx) to answer with it. "
                'To send only a text, pass stream=False, or the input [{"role": "user", "content": text}]'
            )
        is_shown = self._session or stream or (may_be_reply and provider_has_history)
        if not is_shown:
            return self._input

        if self._ctx.thread:
            current.transcript = ToolCallTracker(adapter)
            current.stream = stream
            files = await adapter.thread_files(takes_documents=True)
        else:
            files = adapter.client_files()
        # Files are stored only with the reply, or one that the provider refuses would fail every later turn.
        return [with_files(self._input, files)] if files and isinstance(self._input, str) else items

    async def _ask(self, current: RunnerCall, state: agents.RunState[Any], denials: Denials) -> None:
        """Get the decisions on some tool calls, and enter them in the state from which the runner continues."""
        items: list[agents.ToolApprovalItem] = self._result.interruptions
        calls = [PendingCall(each.call_id or "", each.qualified_name or "", _arguments(each)) for each in items]
        decisions = await decide(
            self._ctx,
            calls,
            approve=self._approve,
            run=current.token,
            denials=denials,
            turn=current.turn,
            transcript=current.transcript,
        )
        for item, denial in zip(items, decisions, strict=True):
            if denial:
                state.reject(item, rejection_message=denial)
            else:
                state.approve(item)
                current.approved_call_ids.add(item.call_id or "")

    async def _store_end(self, current: RunnerCall) -> None:
        if current.transcript:
            if current.emits_text and await current.keeps_draft():
                await current.transcript.add_message([])
            await current.transcript.add_results(results_of(self._result.to_input_list()))
        turn = current.turn
        # After `cancel`, the SDK's items may lack tool calls that have run.
        if turn and (self._result.final_output is not None or len(current.added) > len(turn.messages)):
            await turn.save(current.added, is_end=True)

    async def _end_silence(self, current: RunnerCall) -> None:
        """Give a fixed text to a reply in which the model has said nothing. See `reply_for_silence`."""
        result = self._result
        is_blank = isinstance(result.final_output, str) and not result.final_output.strip()
        is_from_tool = any(isinstance(each, agents.ToolCallOutputItem) for each in result.new_items[-1:])
        if not is_blank or is_from_tool:
            return
        calls = [each for each in result.new_items if isinstance(each, agents.ToolCallItem)]
        result.final_output = reply_for_silence(each.tool_name or "a hosted tool" for each in calls)
        if current.emits_text:
            await self._ctx.emit(result.final_output)


def _arguments(item: agents.ToolApprovalItem) -> Any:
    """Return a call's arguments, as text if they are not JSON."""
    with suppress(ValueError):
        return json.loads(item.arguments or "{}")
    return item.arguments
