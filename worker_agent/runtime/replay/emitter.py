"""Send what a handler emits, and keep track of which steps have emitted it. output.py decides what is new.

The invariant: no output is sent during a replay, because a replay that gets stuck must have had no effect.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence

from worker_agent.runtime.replay.order import Order
from worker_agent.runtime.replay.output import Output
from worker_agent.runtime.replay.scopes import Scopes
from worker_agent.runtime.replay.writer import JournalWriter

LAZY_CHARS_MAX = 64 << 10
"""The number of output characters after which `emit` waits for the worker's reply, and starts counting again.

This backpressure keeps a handler from emitting faster than its output is stored.
"""
ENTRY_OVERHEAD_CHARS = 256
"""The number of characters that each emitted value counts towards `LAZY_CHARS_MAX`, in addition to its length."""


class Emitter:
    """Emits and retracts the output of one attempt, and tracks which steps each value belongs to."""

    def __init__(self, *, output: Output, scopes: Scopes, order: Order, writer: JournalWriter) -> None:
        self.before_emit: Callable[[], Awaitable[None]] | None = None
        self._output = output
        self._scopes = scopes
        self._order = order
        self._writer = writer
        self._lazy_chars = 0

    async def emit(self, value: str) -> None:
        """Append a JSON value to the output, unless it is already there."""
        self._scopes.check()
        if self.before_emit:
            await self.before_emit()
        step = self._scopes.current().step
        index = self._output.emit(self._scopes.output_position(), step, value)
        self._add_to_steps([index])

        self._lazy_chars += len(value) + ENTRY_OVERHEAD_CHARS
        is_lazy = self._lazy_chars <= LAZY_CHARS_MAX
        if not is_lazy:
            self._lazy_chars = 0
        if not self._order.is_replaying:
            # What a replay has left unsent can have any size.
            is_alone = len(self._output.unsent) == self._writer.held_count + 1
            if is_lazy and is_alone:
                self._writer.stream_output(step, is_text=value.startswith('"'))
            else:
                await self._writer.flush_output()
        # Send it now, even if the handler goes on to compute. A replay yields too, to keep the same order.
        await asyncio.sleep(0)

    def keep(self, indexes: Sequence[int]) -> None:
        """Keep the output of a step that the replay skips, as if the current code had emitted it."""
        self._output.replay_step(self._scopes.output_position(), indexes)
        self._add_to_steps(indexes)

    def retract_step(self) -> None:
        """Retract what the running step has emitted so far."""
        step = self._scopes.current()
        indexes = set(step.output)
        self._output.retract_emitted(indexes)
        for scope in step.chain():
            scope.output = [each for each in scope.output if each not in indexes]

    def _add_to_steps(self, indexes: Sequence[int]) -> None:
        """Add output indexes to the `output` of every enclosing step, because a replay may skip any of those steps."""
        for scope in self._scopes.current().chain():
            if scope.step:
                scope.output += indexes
