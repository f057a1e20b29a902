"""OpenTelemetry spans for attempts and steps. Those of model calls are in metering/spans.py.

The app chooses the exporter. Nothing here is called unless OpenTelemetry has been imported.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any

from worker_agent.common.protocol.requests import Invocation

if TYPE_CHECKING:
    from opentelemetry.trace import Span


FIRST_SPAN_VALUE = "first span"
"""The journal's name for the context of the span that has started the task's trace."""

is_traced = ContextVar("is_traced", default=False)
"""Whether the attempt's spans are exported."""


@contextmanager
def attempt_span(
    invocation: Invocation, first_span: Mapping[str, str] | None, remember: Callable[[str, Any], object]
) -> Iterator[None]:
    """Run the block in a span of the caller's trace, or else of the one that an earlier attempt has started."""
    from opentelemetry import context, propagate, trace

    parent = propagate.extract({**invocation.trace_context, **(first_span or {})})
    has_parent = trace.get_current_span(parent).get_span_context().is_valid
    token = context.attach(parent)
    try:
        with trace.get_tracer("worker_agent").start_as_current_span(
            invocation.name,
            kind=trace.SpanKind.CONSUMER,
            attributes={"task.id": invocation.task_id, "task.attempt": invocation.attempt},
        ) as span:
            is_traced.set(span.is_recording())
            # An unsampled span is remembered too, so that a task is traced either wholly or not at all.
            if not has_parent and span.get_span_context().is_valid:
                carrier: dict[str, str] = {}
                propagate.inject(carrier)
                remember(FIRST_SPAN_VALUE, carrier)
            yield
    finally:
        context.detach(token)


async def in_step_span[T](name: str, function: Callable[[], Awaitable[T]]) -> T:
    """Call a step's function in a span."""
    with child_span(f"step {name}", attributes={"step.name": name}):
        return await function()


@contextmanager
def child_span(name: str, **options: Any) -> Iterator[Span]:
    """Run the block in a span that keeps only the type of an error. The message may quote a user's data."""
    from opentelemetry import trace

    tracer = trace.get_tracer("worker_agent")
    with tracer.start_as_current_span(name, record_exception=False, set_status_on_exception=False, **options) as span:
        try:
            yield span
        except Exception as error:  # Waiting and being stopped are not errors.
            span.set_attribute("error.type", type(error).__name__)
            span.set_status(trace.StatusCode.ERROR)
            raise
