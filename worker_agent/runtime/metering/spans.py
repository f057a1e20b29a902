"""OpenTelemetry spans for model calls, following the GenAI semantic conventions. They hold no prompts or replies."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any
from urllib.parse import urlsplit

from worker_agent.runtime.metering.call import ModelRequest, ModelResponse
from worker_agent.runtime.tracing import child_span

_PARAMETERS = ("temperature", "top_p", "top_k", "seed", "frequency_penalty", "presence_penalty")
_PROVIDERS = {
    "": "openai",
    "aws": "aws.bedrock",
    "azure": "azure.ai.openai",
    "google": "gcp.gen_ai",
    "mistral": "mistral_ai",
    "x-ai": "x_ai",
}
"""Maps a provider's id in genai-prices to its OpenTelemetry name, where the two differ.

An unknown server, whose id is "", is named after the API that it imitates.
"""


@contextmanager
def model_span(request: ModelRequest, provider: str, observe: Callable[[], ModelResponse]) -> Iterator[None]:
    """Run the block in a client span, and add the response when it ends."""
    from opentelemetry import trace

    enclosing = getattr(trace.get_current_span(), "attributes", None) or {}
    if enclosing.get("gen_ai.operation.name") == request.operation:
        # The app's instrumentation describes this call already, and backends add up the tokens of all spans.
        address = {"server.address": urlsplit(request.url).hostname or ""}
        with child_span(f"request {request.model}", kind=trace.SpanKind.CLIENT, attributes=address):
            yield
        return

    attributes = _request_attributes(request, provider)
    with child_span(f"{request.operation} {request.model}", kind=trace.SpanKind.CLIENT, attributes=attributes) as span:
        try:
            yield
        finally:
            span.set_attributes(_response_attributes(observe()))


def _request_attributes(request: ModelRequest, provider: str) -> dict[str, Any]:
    url = urlsplit(request.url)
    attributes = {
        "gen_ai.operation.name": request.operation,
        "gen_ai.provider.name": _PROVIDERS.get(provider, provider),
        "gen_ai.request.model": request.model,
        "gen_ai.request.max_tokens": request.output_tokens_max,
        "server.address": url.hostname or "",
        "server.port": url.port or (443 if url.scheme == "https" else 80),
    }
    for name in _PARAMETERS:
        if request.parameters.get(name) is not None:
            attributes[f"gen_ai.request.{name}"] = request.parameters[name]
    return attributes


def _response_attributes(response: ModelResponse) -> dict[str, Any]:
    attributes: dict[str, Any] = {}
    usage = response.usage
    if usage.tokens:
        attributes["gen_ai.usage.input_tokens"] = int(usage.input_tokens)
        attributes["gen_ai.usage.cache_read.input_tokens"] = int(usage.cached_tokens)
        attributes["gen_ai.usage.output_tokens"] = int(usage.output_tokens)
    if response.finish_reason:
        attributes["gen_ai.response.finish_reasons"] = [response.finish_reason]
    if response.id:
        attributes["gen_ai.response.id"] = response.id
    if response.model:
        attributes["gen_ai.response.model"] = response.model
    return attributes
