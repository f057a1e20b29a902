"""Check and complete the fields of a request, whatever its API. No I/O."""

from __future__ import annotations

from collections.abc import Collection

from worker_agent.runtime.llm.formats import LIMIT_NAMES, describe
from worker_agent.runtime.llm.proxy.checks import Json, refuse
from worker_agent.runtime.llm.proxy.routes import Route
from worker_agent.runtime.metering.call import CallRefused, ModelRequest

OUTPUT_TOKENS_MAX = 400_000
"""The maximum output tokens that one request may ask for, summed over its `n` replies.

It bounds how far a program can exceed its quota. Models allow up to 384,000.
"""


def check(route: Route, body: object, extra_fields: Collection[str]) -> Json:
    """Validate a request body against its route, and return its non-null fields. Raises CallRefused."""
    if not isinstance(body, dict):
        raise CallRefused("the request is not a JSON object")
    fields = {name: value for name, value in body.items() if value is not None}
    for name in fields:
        if name not in route.fields and name not in extra_fields:
            refuse(f"the field {name!r:.80}", "leave it out")
    if type(fields.get("stream", False)) is not bool:
        raise CallRefused("stream must be a boolean")
    if route.check:
        route.check(fields)
    return fields


def complete(route: Route, fields: Json, *, reply_tokens: int, is_openai_model: bool) -> Json:
    """Return the body to send, with an output token limit, usage reporting on, and storage at the provider off."""
    body = dict(fields)
    match route.api:
        case "chat/completions":
            # OpenAI's models refuse the old name of the limit, and some other servers ignore the new one.
            limit_name = "max_completion_tokens" if is_openai_model else "max_tokens"
            if body.get("stream"):
                body["stream_options"] = body.get("stream_options", {}) | {"include_usage": True}
        case "responses":
            limit_name = "max_output_tokens"
            body["store"] = False
        case "messages":
            limit_name = "max_tokens"
        case _:  # It has no reply.
            return body
    if body.keys().isdisjoint(LIMIT_NAMES):
        body[limit_name] = reply_tokens
    return body


def describe_untrusted(route: Route, url: str, body: Json) -> ModelRequest:
    """Describe a completed request for the meter. Raises CallRefused."""
    request = describe(route.api, url, body, reply_tokens=0)
    if request.output_tokens_max > OUTPUT_TOKENS_MAX:
        asked = f"asking for {request.output_tokens_max:,} tokens"
        refuse(asked, f"keep the limit, times n, within {OUTPUT_TOKENS_MAX:,}")
    return request
