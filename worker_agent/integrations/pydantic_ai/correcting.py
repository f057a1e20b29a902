"""Correct a prompt that the provider refuses. `Fitting` decides how."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any

from pydantic_ai import messages as parts
from pydantic_ai.models import Model
from pydantic_ai.models.wrapper import WrapperModel

from worker_agent.integrations.common.history import Json
from worker_agent.integrations.pydantic_ai.fallbacks import tried_model
from worker_agent.integrations.pydantic_ai.messages import DIALECT, dump
from worker_agent.integrations.pydantic_ai.nested_files import with_lifted_files
from worker_agent.runtime.llm.endpoint import ModelEndpoint
from worker_agent.runtime.llm.fitting import ConversationSource, Fitting
from worker_agent.runtime.llm.library.pdf_names import with_pdf_names
from worker_agent.sdk.context import current_context
from worker_agent.sdk.internals import Internals


class Correcting(WrapperModel):
    """Corrects a prompt that the provider refuses, and sends it again."""

    def __init__(self, wrapped: Model, source: ConversationSource | None) -> None:
        super().__init__(wrapped)
        self._source = source

    async def request(self, messages: list[parts.ModelMessage], *args: Any, **kwargs: Any) -> parts.ModelResponse:
        return await self._send(lambda sent: self.wrapped.request(sent, *args, **kwargs), messages)

    @asynccontextmanager
    async def request_stream(
        self, messages: list[parts.ModelMessage], *args: Any, **kwargs: Any
    ) -> AsyncGenerator[Any]:
        async with AsyncExitStack() as stack:

            def open_stream(sent: list[parts.ModelMessage]) -> Awaitable[Any]:
                return stack.enter_async_context(self.wrapped.request_stream(sent, *args, **kwargs))

            yield await self._send(open_stream, messages)

    async def _send[T](
        self, call: Callable[[list[parts.ModelMessage]], Awaitable[T]], messages: list[parts.ModelMessage]
    ) -> T:
        takes_recordings = self.system.startswith("google")
        messages = with_pdf_names([with_lifted_files(each, takes_recordings=takes_recordings) for each in messages])
        ctx = current_context()
        configured_name = tried_model.get()
        if configured_name and self._source:
            self._source.add_configured_model(configured_name, Internals(ctx).resources.get(ModelEndpoint))
        model = configured_name or self.model_name
        fitting = Fitting(DIALECT, Internals(ctx).resources, user=ctx.user, model=model, source=self._source)
        if not fitting.has_remedies:  # Converting a long history takes time, so first try without.
            try:
                return await call(messages)
            except Exception as error:
                if not await fitting.after_refusal(_split_requests(messages), error):
                    raise
        prompt = _split_requests(messages)
        return await fitting.send(prompt, lambda fitted: call(messages if fitted == prompt else _join_requests(fitted)))


def _split_requests(messages: list[parts.ModelMessage]) -> list[Json]:
    """Give each part of a request a message of its own. Pydantic AI joins requests, also those of different turns."""
    split: list[Json] = []
    for message in dump(messages):
        is_request = message["kind"] == "request"
        split += [message | {"parts": [part]} for part in message["parts"]] if is_request else [message]
    return split


def _join_requests(messages: list[Json]) -> list[parts.ModelMessage]:
    """Reverse `_split_requests`."""
    joined: list[Json] = []
    for message in messages:
        if joined and joined[-1]["kind"] == message["kind"] == "request":
            joined[-1] = message | {"parts": [*joined[-1]["parts"], *message["parts"]]}
        else:
            joined.append(message)
    return parts.ModelMessagesTypeAdapter.validate_python(joined)
