"""Remove the buttons of a question once it is closed, in the task `deliver`."""

from __future__ import annotations

from dataclasses import dataclass

import msgspec

from worker_agent.channels.provider import Provider, unknown_errors_as_outages
from worker_agent.errors import Outage, PermanentError
from worker_agent.sdk.context import Context, current_context
from worker_agent.sdk.internals import Internals


@dataclass(frozen=True)
class Question:
    """A message whose buttons answer an approval."""

    approval_id: str
    address: str
    message_id: str


class Buttons:
    """Keeps the questions that still show buttons in the user's state. Only the serial task `deliver` uses that key."""

    def __init__(self, provider: Provider) -> None:
        self._provider = provider
        self._key = f"channels/buttons/{provider.name}"

    async def add(self, ctx: Context, question: Question) -> None:
        """Note a question that has been sent."""
        await ctx.state.put(self._key, [*await self._read(ctx), question])

    async def remove_closed(self, ctx: Context) -> None:
        """Remove the buttons of each question that was answered or withdrawn, or whose turn has ended."""
        questions = await self._read(ctx) if self._provider.has_buttons else []
        if not questions:
            return
        remaining = await ctx.step("remove buttons", self._remove_closed, questions)
        if remaining:
            await ctx.state.put(self._key, remaining)
        else:
            await ctx.state.delete(self._key)

    async def _read(self, ctx: Context) -> list[Question]:
        return msgspec.convert(await ctx.state.get(self._key, []), list[Question])

    async def _remove_closed(self, questions: list[Question]) -> list[Question]:
        """Remove the buttons of the closed questions, and return the questions that still have buttons."""
        ctx = current_context()
        status = await Internals(ctx).thread_status(self._provider.name)
        open_ids = {each.id for each in status.approvals}
        remaining = []
        for question in questions:
            if question.approval_id in open_ids:
                remaining.append(question)
                continue
            try:
                with unknown_errors_as_outages(self._provider):
                    await self._provider.remove_buttons(question.address, question.message_id)
            except Outage:  # The reply must not wait for this. The next delivery tries again.
                remaining.append(question)
            except PermanentError as error:  # As when the user has deleted the message.
                ctx.log.info("the buttons were not removed: %s", error)
        return remaining
