"""Providers that serve another maker's API, and where they differ from it."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import replace

from worker_agent.testing.stand_in.answer import Answer
from worker_agent.testing.stand_in.apis.base import Event, Received
from worker_agent.testing.stand_in.apis.chat import ChatApi
from worker_agent.testing.stand_in.apis.gemini import GeminiApi
from worker_agent.testing.stand_in.request import Json, ModelRequest, Refusal


class AzureChatApi(ChatApi):
    """Chat Completions at Azure OpenAI."""

    def parse(self, received: Received) -> ModelRequest:
        """Parse a Chat Completions request, but refuse a URL path without /openai/, and PDF attachments."""
        if "/openai/" not in received.path:
            raise Refusal("Resource not found", status=404)
        request = super().parse(received)
        if _has_document(request):
            raise Refusal("Invalid Value: 'file'. This model does not support file content types.")
        return request

    def stream(self, request: ModelRequest, answer: Answer) -> Iterator[Event]:
        """Yield the completion's chunks between two of Azure's content filter chunks.

        The first of those has no choices, and the second has a choice without a delta.
        """
        head = {"id": "", "object": "", "created": 0, "model": ""}
        *chunks, done = super().stream(request, answer)
        yield Event(head | {"choices": [], "prompt_filter_results": [{"prompt_index": 0}]})
        yield from chunks
        yield Event(head | {"choices": [{"index": 0, "finish_reason": None, "content_filter_results": {}}]})
        yield done


class OllamaApi(ChatApi):
    """Chat Completions at Ollama."""

    def parse(self, received: Received) -> ModelRequest:
        """Parse a Chat Completions request, but refuse PDF attachments, and ignore `max_completion_tokens`."""
        request = super().parse(received)
        if _has_document(request):
            raise Refusal("invalid message format")
        return replace(request, output_tokens_max=received.body.get("max_tokens"))


class OpenRouterApi(ChatApi):
    """Chat Completions at OpenRouter."""

    def parse(self, received: Received) -> ModelRequest:
        """Parse a Chat Completions request. The model must be MAKER/NAME, and messages may have `reasoning_details`."""
        body = received.body
        if "/" not in body["model"]:
            raise Refusal(f"{body['model']} is not a valid model ID")
        messages = [message | {"reasoning_details": None} for message in body["messages"]]
        request = super().parse(replace(received, body=body | {"messages": messages}))
        return replace(request, body=body)

    def render(self, request: ModelRequest, answer: Answer) -> Json:
        """Return a completion with OpenRouter's `provider` field, which names the provider that ran the model."""
        return super().render(request, answer) | {"provider": "Stand-in"}

    def render_error(self, refusal: Refusal) -> Json:
        """Return the body of an error response, whose `code` is the HTTP status."""
        error: Json = {"code": refusal.status, "message": refusal.message}
        if refusal.status == 403 and refusal.code:
            error["metadata"] = {"reasons": [refusal.code]}
        return {"error": error}


class VertexApi(GeminiApi):
    """Gemini on Vertex AI."""

    def find_key(self, headers: Mapping[str, str], query: Mapping[str, str]) -> str:
        """Return the request's bearer token, or else its Gemini API key."""
        return headers.get("Authorization", "").removeprefix("Bearer").strip() or super().find_key(headers, query)

    def wrong_key(self, api_key: str) -> Refusal:
        """Return the error for invalid credentials. Unlike in Gemini's own API, its HTTP status is 401."""
        return Refusal("Request had invalid authentication credentials.", status=401)

    def parse(self, received: Received) -> ModelRequest:
        """Parse a Gemini request, but refuse a URL path that is not Vertex AI's, and a message without a role."""
        if "/publishers/" not in received.path and "/endpoints/" not in received.path:
            raise Refusal("The requested URL was not found on this server.", status=404)
        if not all(content.get("role") for content in received.body["contents"]):
            raise Refusal("Please use a valid role: user, model.")
        return super().parse(received)


def _has_document(request: ModelRequest) -> bool:
    return any(part.kind == "file" and part.name == "application/pdf" for part in request.parts)
