"""Make turns of a user's messages, in the task `receive`.

A message is added to the batch in the user's state, and its task sleeps, which lets the next `receive` run. The task
that wakes and is still the last to have added one starts the turn.

Invariant: a message is either in the batch, or in the journal of the one task that has removed it from there. That task
commits the removal before it submits the turn, and its retries submit the same turn.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass, field, replace
from datetime import timedelta

import msgspec

from coordinator.apps.threads.calls import File
from coordinator.apps.threads.model import check_attachment_sizes, message_arguments
from coordinator.common.model.errors import InvalidRequest, QueueFull, QuotaExceeded
from worker_agent.channels.common import submit_detached
from worker_agent.channels.inbound import FILE_NOT_RECEIVED, NOT_ACCEPTED
from worker_agent.channels.inbound.batch import QUIET_S, Batch
from worker_agent.channels.indicator import Indicator
from worker_agent.channels.model import Incoming, Media
from worker_agent.channels.provider import Provider, unknown_errors_as_outages
from worker_agent.common.conversation.quoting import data_line
from worker_agent.errors import PermanentError
from worker_agent.sdk.context import Context, current_context
from worker_agent.sdk.internals import Internals


@dataclass
class _Downloads:
    attachments: list[dict[str, str]] = field(default_factory=list)
    missing: list[str] = field(default_factory=list)
    """The names of the files that were left out."""


class Turns:
    """Batches a user's messages, and submits each batch as a turn of `task`, whose parameter names are `parameters`."""

    def __init__(self, provider: Provider, indicator: Indicator, *, task: str, parameters: Collection[str]) -> None:
        self._provider = provider
        self._indicator = indicator
        self._task = task
        self._parameters = parameters
        self._thread_id = provider.name
        self._batch_key = f"channels/batch/{provider.name}"

    async def add(self, ctx: Context, incoming: Incoming) -> None:
        """Make a message part of a turn, together with those that come right before and after it."""
        if not self._provider.joins_messages:
            await self.start_alone(ctx, incoming)
            return
        arrived = await ctx.now()
        earlier = await self._read(ctx)
        batch = earlier.add(incoming, ctx.task_id)
        if not batch.fits_one_turn():
            await self.flush(ctx)
            batch = Batch([incoming], ctx.task_id)
        await ctx.state.put(self._batch_key, replace(batch, last_unix_ms=round(1000 * arrived.timestamp())))

        if not earlier.messages:
            await self._indicator.show(ctx)
        await ctx.sleep(until=arrived + timedelta(seconds=QUIET_S))
        batch = await self._read(ctx)
        if batch.last_task_id == ctx.task_id:
            await self.flush(ctx)

    async def start_alone(self, ctx: Context, incoming: Incoming) -> None:
        """Make a message a turn of its own at once, after those that wait."""
        await self.flush(ctx)
        await self._start(ctx, Batch([incoming]), is_typing_shown=False)

    async def flush(self, ctx: Context) -> None:
        """Start the turn of the messages that wait, if there are any."""
        batch = await self.take(ctx)
        if batch.messages:
            await self._start(ctx, batch, is_typing_shown=len(batch.messages) == 1)

    async def take(self, ctx: Context) -> Batch:
        """Remove the messages that wait, and return them."""
        batch = await self._read(ctx)
        if batch.messages:
            await ctx.state.delete(self._batch_key)
            await ctx.commit()
        return batch

    async def has_waiting(self, ctx: Context) -> bool:
        """Return whether any message waits for its turn."""
        batch = await self._read(ctx)
        return bool(batch.messages)

    async def _read(self, ctx: Context) -> Batch:
        return msgspec.convert(await ctx.state.get(self._batch_key, {}), Batch)

    async def _start(self, ctx: Context, batch: Batch, *, is_typing_shown: bool) -> None:
        thread = ctx.threads.get(self._thread_id)
        downloads = await ctx.step("download", self._download, batch.media) if batch.media else _Downloads()
        if downloads.missing:
            await thread.say(FILE_NOT_RECEIVED, is_notice=True)
        if not batch.text() and not downloads.attachments:
            return

        notes = [data_line("A file that could not be received", name) for name in downloads.missing]
        text = "\n".join([batch.text(), *notes]).strip()
        try:
            await submit_detached(
                ctx,
                self._task,
                message_arguments(self._parameters, text),
                user=ctx.user,
                thread=self._thread_id,
                message={"text": text, "attachments": downloads.attachments, "unix_ms": batch.last_unix_ms},
                key=batch.last_task_id,
            )
        except (InvalidRequest, QueueFull, QuotaExceeded) as error:
            # Do not wait for room. The user's answers to approvals would queue behind this message.
            ctx.log.warning("refused a message: %s", error)
            await thread.say(NOT_ACCEPTED, is_notice=True)
        else:
            await self._indicator.keep_up(ctx, is_shown=is_typing_shown)

    async def _download(self, files: list[Media]) -> _Downloads:
        """Copy files from the provider into the user's blobs."""
        ctx = current_context()
        downloads = _Downloads()
        sizes: list[int] = []
        for media in files:
            try:
                check_attachment_sizes([*sizes, media.size_bytes])  # Do not fetch what is known not to fit.
                with unknown_errors_as_outages(self._provider):
                    content = await self._provider.download(media)
                check_attachment_sizes([*sizes, len(content)])
                file = File(content, media.media_type, media.filename)
                attachment = await Internals(ctx).store_attachment(self._thread_id, file)
            except (PermanentError, InvalidRequest) as error:
                ctx.log.warning("left out an attachment: %s", error)
                downloads.missing.append(media.filename or media.media_type)
            else:
                downloads.attachments.append(attachment)
                sizes.append(len(content))
        return downloads
