"""Add the tool calls of a thread's main agent, and their results, to the thread's transcript."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from worker_agent.sdk.adapter import TOOL_FAILED, Adapter, Events, ToolCall, message_entry, result_entry

FAILED = object()
"""A placeholder for the result of a call that has failed."""


@dataclass
class ToolCallTracker:
    """Tracks the tool calls that one run has added to the thread. A replay rebuilds it by repeating the same calls.

    A result is stored with its tool's step. Results without a step are taken from the next prompt.
    """

    adapter: Adapter
    open: dict[str, bool] = field(default_factory=dict)
    """The calls without a stored result, and whether each has raised. A framework may turn an exception into a
    result."""

    async def add_message(self, calls: Sequence[ToolCall]) -> None:
        """Store the text emitted so far, with these tool calls, as one assistant message."""
        await self.adapter.show("show message", [each.id for each in calls], [message_entry(calls)])
        self.open |= {each.id: False for each in calls}

    def fail(self, call_id: str) -> None:
        """Note that a call has raised."""
        if call_id in self.open:
            self.open[call_id] = True

    def held_by(self, call_id: str, *, is_sequential: bool) -> list[str]:
        """Return a call's id, and then those of the calls that cannot begin before it has ended."""
        waiting = [each for each, has_raised in self.open.items() if not has_raised]
        return waiting[waiting.index(call_id) :] if is_sequential and call_id in waiting else [call_id]

    def entries(self, results: Mapping[str, Any]) -> Events:
        """Return the thread events for those of `results`, by call id, that are not stored yet."""
        events = []
        for call_id, has_raised in self.open.items():
            if call_id not in results:
                continue
            if has_raised or results[call_id] is FAILED:  # An exception's text is for the model, not the user.
                events.append(result_entry(call_id, TOOL_FAILED, is_error=True))
            else:
                events.append(result_entry(call_id, results[call_id]))
        return events

    def early_entries(self, results: Mapping[str, Any]) -> Events:
        """Return the result events of a tool that is not a step, to be stored at once in case the turn is stopped."""
        entries = self.entries(results)
        self.close(results)
        return entries

    async def add_results(self, results: Mapping[str, Any]) -> None:
        """Store the events from `entries` in a step of their own."""
        if self.open.keys() & results.keys():
            await self.adapter.show("show tool results", None, self.entries(results))
            self.close(results)

    def close(self, results: Mapping[str, Any]) -> None:
        """Note that the events for some results are stored."""
        self.open = {call_id: value for call_id, value in self.open.items() if call_id not in results}

    async def deny(self, call_id: str, text: str) -> None:
        """Store that a call was not approved."""
        if self.open.pop(call_id, None) is not None:
            await self.adapter.show("show denial", call_id, [result_entry(call_id, text, is_error=True)])
