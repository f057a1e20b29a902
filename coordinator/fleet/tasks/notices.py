"""The notices that an end user gets while a turn is delayed, or when a usage limit is reached. Pure.

Invariant: a default text is a whole sentence for an end user. It names no task, command or cause.
"""

from __future__ import annotations

from collections.abc import Mapping
from datetime import UTC, datetime
from typing import Literal, TypeAlias

from coordinator.api.v1.catalog_pb2 import Catalog, TaskNotices

NoticeKind: TypeAlias = Literal["provider", "paused", "over_budget", "busy"]

TEXT_CHARS_MAX = 500
DEFAULTS: dict[NoticeKind, str] = {
    "provider": (
        "A service that I need is not available right now. I will keep trying, and answer when it is back. "
        "Further messages will wait until then."
    ),
    "paused": "I cannot continue right now. Your message is saved, and I will answer when I can.",
    "over_budget": "The usage limit has been reached. It renews on {renews}. Please write again then.",
    "busy": "I am still finishing some earlier work, and will answer as soon as that is done.",
}
STOP_ADVICE = "To cancel, send /stop."
"""The sentence appended to the default "provider" notice in a channel.

It is not appended to an app's custom notice, which may be in another language.
"""
OVER_BUDGET = "over_budget"
"""The error code of a turn that a used-up budget has ended."""
QUOTA_TOO_SMALL = "quota_exceeded"
"""The error code of a task that needs more than a quota can ever allow."""
QUOTA_TOO_SMALL_TEXT = "This request is beyond what the usage limit allows."
FAILED_TEXT = "Something went wrong, and I could not answer. Please try again later."
EXPIRED_TEXT = "I could not answer in time. Please try again."


def parse_notices(texts: Mapping[NoticeKind, str]) -> TaskNotices:
    """Validate an app's custom notices, and return them as a protobuf message. Raises ValueError."""
    for kind, text in texts.items():
        if kind not in DEFAULTS:
            raise ValueError(f"unknown notice {kind!r}; use {', '.join(DEFAULTS)}")
        if not isinstance(text, str) or not text.strip() or len(text) > TEXT_CHARS_MAX:
            raise ValueError(f"notice {kind!r} is {text!r:.100}; use a text of 1 to {TEXT_CHARS_MAX} characters")
    return TaskNotices(
        provider=texts.get("provider", ""),
        paused=texts.get("paused", ""),
        over_budget=texts.get("over_budget", ""),
        busy=texts.get("busy", ""),
    )


def notice_text(catalog: Catalog, task_name: str, kind: NoticeKind) -> str:
    """Return a task's custom notice of this kind, or else the default text."""
    return _custom_text(catalog, task_name, kind) or DEFAULTS[kind]


def channel_notice_text(catalog: Catalog, task_name: str, kind: NoticeKind) -> str:
    """Return a notice for a channel, whose user has no button with which to stop a turn."""
    default = f"{DEFAULTS[kind]} {STOP_ADVICE}" if kind == "provider" else DEFAULTS[kind]
    return _custom_text(catalog, task_name, kind) or default


def _custom_text(catalog: Catalog, task_name: str, kind: NoticeKind) -> str:
    definition = catalog.tasks.get(task_name)
    text: str = getattr(definition.notices, kind) if definition else ""
    return text[:TEXT_CHARS_MAX]


def over_budget_text(catalog: Catalog, task_name: str, renews_unix_ms: int) -> str:
    """Return the text that says when a budget renews."""
    return with_renewal(notice_text(catalog, task_name, "over_budget"), renews_unix_ms)


def with_renewal(text: str, renews_unix_ms: int) -> str:
    """Put a time in place of "{renews}"."""
    renews = datetime.fromtimestamp(round(renews_unix_ms / 1000), UTC)
    return text.replace("{renews}", f"{renews.day} {renews:%B at %H:%M} UTC")
