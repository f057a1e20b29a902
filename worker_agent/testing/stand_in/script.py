"""What a test tells the stand-in model to do."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, field
from typing import Any, Literal, TypeAlias, get_args

from coordinator.common.model.errors import InvalidRequest
from worker_agent.testing.stand_in.request import ModelRequest

Fault = Literal["early_end", "error_event", "disconnect", "token_limit", "content_filter"]

_POLL_S = 0.005


@dataclass(frozen=True)
class ToolCall:
    """A call of a tool by the stand-in model, such as `ToolCall("refund", {"order": 7})`."""

    name: str
    arguments: Mapping[str, Any] | str = field(default_factory=dict)
    """A string is sent as it is, even if it is not JSON. Anthropic and Gemini can only send objects."""
    id: str = ""
    """By default, a new one in the provider's format."""


@dataclass(frozen=True)
class HttpError:
    """An error status from the stand-in model, such as `HttpError(429, retry_after_s=2)`, in the provider's format."""

    status: int
    message: str = "The stand-in model was told to fail."
    retry_after_s: float | None = None
    """Sent as the provider would: in a header, in Gemini's `retryDelay`, or in the message of an error in a stream."""
    _: KW_ONLY
    code: str | None = None
    """The provider's own code, such as OpenAI's "insufficient_quota", Anthropic's "enforced_spend_limit_reached",
    the id of a Gemini quota, the name of a Bedrock exception, or the reason of OpenRouter's moderation."""
    in_stream: bool = False
    """Whether a streamed request gets the status 200, and then the error as an event before any output."""


class Hold:
    """Stalls a reply of the stand-in model until the test releases it, or the client disconnects."""

    def __init__(self) -> None:
        self.reached = threading.Event()
        """Set once a reply has stalled. A blocking test can wait on it."""
        self._released = threading.Event()

    def release(self) -> None:
        """Let the reply continue. Any thread may call this."""
        self._released.set()

    async def wait(self) -> None:
        """Return once a reply has stalled."""
        await _until_set(self.reached)

    async def stall(self) -> None:
        """Wait for the release. The stand-in calls this."""
        self.reached.set()
        await _until_set(self._released)


@dataclass(frozen=True)
class ModelReply:
    """A reply of the stand-in model. It sends the reasoning, then the text, then the tool calls.

    Raises:
        InvalidRequest: The fault is unknown.
    """

    text: str = ""
    _: KW_ONLY
    tool_calls: Sequence[ToolCall] = ()
    reasoning: str = ""
    fault: Fault | None = None
    """How the reply breaks off. "early_end" closes the stream cleanly without its final events, "error_event" sends
    the provider's error in the stream, and "disconnect" drops the connection. "token_limit" and "content_filter" end
    it properly, with that reason. Without a stream, "error_event" is status 500, and "early_end" is the same
    as "disconnect"."""
    hold: Hold | None = None
    """Stalls the reply, before any fault."""
    after: str = ""
    """The fault or hold comes once this piece of the text, reasoning or JSON arguments has been sent. By default it
    comes in the middle of the last of those."""
    input_tokens: int | None = None
    """The count to report, with none cached. By default, a token is four characters."""
    output_tokens: int | None = None
    """The count to report, including reasoning."""

    def __post_init__(self) -> None:
        if self.fault is not None and self.fault not in get_args(Fault):
            raise InvalidRequest(f"unknown fault {self.fault!r}; use one of {', '.join(get_args(Fault))}")


Outcome: TypeAlias = str | ToolCall | ModelReply | HttpError
ScriptEntry: TypeAlias = Outcome | Callable[[ModelRequest], Outcome]


def resolve(entry: ScriptEntry, request: ModelRequest) -> ModelReply | HttpError:
    """Return what an entry of a script means for a request."""
    outcome = entry(request) if callable(entry) else entry
    if isinstance(outcome, str):
        return ModelReply(outcome)
    if isinstance(outcome, ToolCall):
        return ModelReply(tool_calls=[outcome])
    if isinstance(outcome, ModelReply | HttpError):
        return outcome
    raise InvalidRequest(f"a script cannot contain {outcome!r}; use a string, ToolCall, ModelReply or HttpError")


async def _until_set(event: threading.Event) -> None:
    # The test and the server run in different threads, and a thread that waited here could not be cancelled.
    while not event.is_set():  # noqa: ASYNC110
        await asyncio.sleep(_POLL_S)
