"""Upload a run's trace to OpenAI only if its `RunConfig` asks for that.

Unless it is told otherwise, the SDK uploads each prompt, reply and tool result whenever OPENAI_API_KEY is set. Any
handoff, tool or guardrail may use another provider's model, so the agent that starts a run cannot decide this.
The app's own processors get every trace.
"""

from __future__ import annotations

from typing import Any

from agents import Span, Trace, TracingProcessor
from agents.tracing import get_trace_provider, set_trace_processors
from agents.tracing.processors import BatchTraceProcessor, default_processor

from worker_agent.integrations.openai_agents.runner_call import current_call


def guard_uploads() -> None:
    """Replace the SDK's default processor, if it is in use, with one that skips the runs that have not asked for it."""
    provider: Any = get_trace_provider()
    if not hasattr(provider, "_multi_processor"):  # The app has its own provider.
        return
    processors = provider._multi_processor._processors
    uploader = default_processor()
    if uploader in processors:
        set_trace_processors([_OnRequest(each) if each is uploader else each for each in processors])


class _OnRequest(TracingProcessor):
    """Passes on to another processor what was asked for, or happens outside the adapter's runs."""

    def __init__(self, uploader: BatchTraceProcessor) -> None:
        self._uploader = uploader

    def on_trace_start(self, trace: Trace) -> None:
        if _may_upload():
            self._uploader.on_trace_start(trace)

    def on_trace_end(self, trace: Trace) -> None:
        if _may_upload():
            self._uploader.on_trace_end(trace)

    def on_span_start(self, span: Span[Any]) -> None:
        if _may_upload():
            self._uploader.on_span_start(span)

    def on_span_end(self, span: Span[Any]) -> None:
        if _may_upload():
            self._uploader.on_span_end(span)

    def shutdown(self, timeout: float | None = None) -> None:
        self._uploader.shutdown(timeout)

    def force_flush(self) -> None:
        self._uploader.force_flush()  # type: ignore[no-untyped-call]


def _may_upload() -> bool:
    current = current_call.get()
    return current is None or current.config.tracing is not None
