"""The template environment and its filters. Templates escape every value; none may use `safe`."""

from __future__ import annotations

import json
from datetime import UTC, datetime

import jinja2

from coordinator.api.v1.task_pb2 import TaskOutput
from coordinator.apps.deployments.history import describe_content
from coordinator.common.console import formatting
from coordinator.common.model.findings import describe_incomplete
from coordinator.fleet.monitoring.capacity import INDICATORS
from coordinator.fleet.monitoring.cli.formatting import format_share, format_value
from coordinator.fleet.tasks.model import CLASSES
from coordinator.fleet.tasks.redaction import reason_for_reader
from coordinator.fleet.tasks.summary import AtLeast
from coordinator.ui.navigation import GROUPS
from coordinator.ui.period import RANGES_S
from coordinator.ui.transcript import step_label

_WORDS_BY_TONE = {
    "good": "ok, healthy, active, succeeded, done, leader, safe, connected, serving",
    "busy": "running, starting, joining, draining, copying, handoff, removing, committed, in progress, busy, loading",
    "warn": "warning, degraded, suspect, pending, paused, missed, expired, aborted, candidate, learner, held, "
    "waiting for memory, ahead",
    "bad": "critical, emergency, unhealthy, unreachable, down, failed, timed out, lost, crashed, "
    "rejected, firing, unsafe, backing off",
}
TONES = {word: tone for tone, words in _WORDS_BY_TONE.items() for word in words.split(", ")}
SYMBOLS = {"good": "✓", "busy": "▸", "warn": "▲", "bad": "✕", "idle": "○"}
"""The symbol for each colour category of a status (its *tone*), so that colour is never the only signal."""


def output_event(output: TaskOutput) -> str:
    """Encode one item of a task's output, or a retraction, as a server-sent event for the browser.

    Strings join into running text, and any other value is a line of JSON.
    """
    event: dict[str, object] = {"stage": output.stage, "index": output.index}
    if output.retracted:
        event["retracted"] = list(output.retracted)
    else:
        event["text"] = value if isinstance(value := json.loads(output.value), str) else f"{output.value}\n"
    return f"data: {json.dumps(event)}\n\n"


def _amount(value: float) -> str:
    if isinstance(value, AtLeast):
        return str(value)
    return f"{value:,.0f}" if value >= 100 else f"{round(value, 2 if value >= 0.1 else 4):g}"


def _utc(at_ms: float, pattern: str = "%b %d %H:%M:%S") -> str:
    # Times in a journal are whatever an instance wrote.
    return datetime.fromtimestamp(at_ms / 1_000, UTC).strftime(pattern) if 0 <= at_ms < 2e14 else formatting.NOTHING


def create_environment() -> jinja2.Environment:
    """Create the environment for the templates of this package."""
    environment = jinja2.Environment(
        loader=jinja2.PackageLoader("coordinator.ui"),
        autoescape=True,
        undefined=jinja2.StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
    )
    environment.globals.update(
        reason_for_reader=reason_for_reader,
        classes=CLASSES,
        indicators=INDICATORS,
        int=int,
        ranges=RANGES_S,
        section_groups=GROUPS,
        symbols=SYMBOLS,
    )
    environment.filters.update(
        age=formatting.age,
        ahead=formatting.ahead,
        amount=_amount,
        incomplete=describe_incomplete,
        duration=formatting.duration,
        metric=format_value,
        money=formatting.money,
        percent=formatting.percent,
        release_content=describe_content,
        share=format_share,
        size=formatting.size,
        step_label=step_label,
        tone=lambda word: TONES.get(word, "idle"),
        utc=_utc,
        word=formatting.word,
    )
    return environment
