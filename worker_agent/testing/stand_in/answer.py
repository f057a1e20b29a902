"""Turn a scripted reply into what the model generates for one request. Pure, apart from new ids."""

from __future__ import annotations

import json
import re
import secrets
from dataclasses import dataclass, replace
from typing import Literal

from coordinator.common.model.errors import InvalidRequest
from worker_agent.testing.stand_in.cache import CacheUse
from worker_agent.testing.stand_in.request import CHARS_PER_TOKEN, Json, ModelRequest, count_tokens
from worker_agent.testing.stand_in.schemas import example
from worker_agent.testing.stand_in.script import ModelReply, ToolCall

Finish = Literal["stop", "tool_calls", "token_limit", "content_filter"]

_QUOTED_CHARS_MAX = 200


@dataclass(frozen=True)
class Output:
    """One reasoning block, text or tool call."""

    kind: Literal["reasoning", "text", "tool_call"]
    pieces: tuple[str, ...]
    """Its text or arguments, as a stream delivers them."""
    name: str = ""
    call_id: str = ""

    @property
    def text(self) -> str:
        """The pieces together."""
        return "".join(self.pieces)

    def id_with(self, prefix: str) -> str:
        """Return a call's scripted id, or a new one."""
        return self.call_id or new_id(prefix)

    def arguments(self) -> Json:
        """Return a call's arguments as an object, which is empty if they were cut off."""
        try:
            value = json.loads(self.text)
        except ValueError:
            return {}
        return value if isinstance(value, dict) else {}


@dataclass(frozen=True, kw_only=True)
class Answer:
    """What an API renders."""

    outputs: list[Output]
    finish: Finish
    break_chars: int
    """How many characters of the outputs come before the fault or hold. A piece ends there."""
    input_tokens: int
    """Including those that were read from the cache or written to it."""
    cache: CacheUse
    output_tokens: int
    """Including reasoning."""
    reasoning_tokens: int


def unscripted(request: ModelRequest) -> ModelReply:
    """Return a reply that says what it is, in the form that the request demands."""
    if request.required_tool:
        arguments = example({"type": "object"} | request.tools[request.required_tool])
        return ModelReply(tool_calls=[ToolCall(request.required_tool, arguments)])
    if request.schema is not None:
        return ModelReply(json.dumps(example(request.schema)))
    said = " ".join(request.prompt.split())
    if len(said) > _QUOTED_CHARS_MAX:
        said = f"{said[:_QUOTED_CHARS_MAX]}..."
    count = len({part.position for part in request.parts if part.role == "user"})
    return ModelReply(f'I am a stand-in, not a real model. Your message number {count} was: "{said}"')


def generate(request: ModelRequest, reply: ModelReply, cache: CacheUse) -> Answer:
    """Return the answer to a request, cut at its token limit.

    Raises:
        InvalidRequest: The reply does not contain its `after`.
    """
    outputs = _outputs(request, reply)
    break_chars = _break_chars(outputs, reply.after)
    finish: Finish = "tool_calls" if reply.tool_calls else "stop"
    if reply.fault == "token_limit" or reply.fault == "content_filter":
        outputs = _cut(outputs, break_chars)
        finish = reply.fault
    elif reply.fault or reply.hold:
        outputs = _split(outputs, break_chars)

    limit = request.output_tokens_max
    if limit is not None and count_tokens(_joined(outputs)) > limit:
        outputs = _cut(outputs, limit * CHARS_PER_TOKEN)
        finish = "token_limit"

    output_tokens = count_tokens(_joined(outputs)) if reply.output_tokens is None else reply.output_tokens
    reasoning = _joined([output for output in outputs if output.kind == "reasoning"])
    return Answer(
        outputs=outputs,
        finish=finish,
        break_chars=min(break_chars, len(_joined(outputs))),
        input_tokens=request.input_tokens if reply.input_tokens is None else reply.input_tokens,
        cache=cache if reply.input_tokens is None else CacheUse(),
        output_tokens=output_tokens,
        reasoning_tokens=min(count_tokens(reasoning), output_tokens),
    )


def new_id(prefix: str) -> str:
    """Return a random id."""
    return f"{prefix}{secrets.token_hex(12)}"


def _outputs(request: ModelRequest, reply: ModelReply) -> list[Output]:
    outputs = []
    # A model that reasons signs a block even if it shows none of the text.
    if reply.reasoning or request.reasons:
        outputs.append(Output("reasoning", _words(reply.reasoning)))
    if reply.text or not reply.tool_calls:
        outputs.append(Output("text", _words(reply.text)))
    for call in reply.tool_calls:
        arguments = call.arguments if isinstance(call.arguments, str) else json.dumps(dict(call.arguments))
        outputs.append(Output("tool_call", _words(arguments), call.name, call.id))
    return outputs


def _words(text: str) -> tuple[str, ...]:
    return tuple(re.findall(r"\S+\s*|\s+", text))


def _joined(outputs: list[Output]) -> str:
    return "".join(output.text for output in outputs)


def _break_chars(outputs: list[Output], after: str) -> int:
    whole = _joined(outputs)
    if not after:
        return len(whole) - len(outputs[-1].text) // 2
    if after not in whole:
        raise InvalidRequest(f"the reply {whole!r} does not contain after={after!r}; name a piece of it")
    return whole.index(after) + len(after)


def _split(outputs: list[Output], chars: int) -> list[Output]:
    """Return the same outputs, with a piece that ends after this many characters."""
    result = []
    for output in outputs:
        pieces = output.pieces
        if 0 < chars < len(output.text):
            pieces = _words(output.text[:chars]) + _words(output.text[chars:])
        result.append(replace(output, pieces=pieces))
        chars -= len(output.text)
    return result


def _cut(outputs: list[Output], chars: int) -> list[Output]:
    """Return the first characters of the outputs."""
    result = []
    for output in outputs:
        if chars > 0:
            result.append(replace(output, pieces=_words(output.text[:chars])))
        chars -= len(output.text)
    return result
