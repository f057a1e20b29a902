"""Describe threads and their events for the CLI and the dashboard. Only `event_text` escapes for a terminal."""

from __future__ import annotations

from coordinator.api.records import Thread, ThreadEvent, ThreadMatch
from coordinator.common.console.output import multiline
from coordinator.fleet.tasks.history import shorten

TOOL_CHARS_MAX = 200


def activity(thread: Thread) -> str:
    """Name what a thread is doing."""
    if any(each.needs_answer for each in thread.turns):
        return "needs an answer"
    return "in progress" if thread.turns else "idle"


def describe(event: ThreadEvent, tool_chars_max: int = TOOL_CHARS_MAX) -> str:
    """Return what an event says. A tool call is shortened unless somebody is to approve it."""
    lines = [event.text]
    if event.type == "tool":
        lines = ["failed: " * event.is_error + shorten(event.text, tool_chars_max)]
    elif event.type == "answer":
        missing = "withdrawn by a later message" if event.is_withdrawn else "none was given"
        lines = [f"{event.value} from {event.sender}" if event.value else missing]
    elif event.type == "waiting":
        lines = [event.text, event.waiting_reason]
    elif event.type == "rewind":
        lines = [f"back to before position {event.covers.start}", *_effects(event)]
    elif event.type == "reset":
        lines = ["the conversation starts anew"]
    elif event.verdict and event.verdict.text:
        lines.append(f"[models read: {event.verdict.text}]")
    elif event.type == "refusal":
        lines = ["no model reads this turn"]
    elif event.type == "heard":
        lines = [event.text or "nothing"]
    elif event.type == "summary":
        lines = [f"[until position {event.covers.end - 1}]", event.text]
    elif event.type == "end":
        lines = [f"{event.state} ({event.error_code}): {event.text}" if event.error_code else event.state]
    for call in event.tool_calls:
        arguments = call.arguments if event.type == "approval" else shorten(call.arguments, tool_chars_max)
        lines.append(f"[call {call.name} {arguments}]")
    lines += [f"[attached {each.url or each.filename or 'a file'} ({each.media_type})]" for each in event.attachments]
    return "\n".join(filter(None, lines)) or event.signal


def _effects(rewind: ThreadEvent) -> list[str]:
    """Return a line for each kind of thing that a rewind has hidden, and not undone."""
    lines = [f"not undone, approved: {prompt}" for prompt in rewind.approved_prompts]
    if rewind.effect_step_names:
        lines.append(f"not undone, these steps had run: {', '.join(rewind.effect_step_names)}")
    if rewind.tool_names:
        lines.append(f"not undone, these tools had run: {', '.join(rewind.tool_names)}")
    if rewind.child_task_names:
        lines.append(f"not undone, these tasks were started: {', '.join(rewind.child_task_names)}")
    if rewind.has_changed_state:
        lines.append("not undone, the user's state was changed")
    if rewind.has_unlisted_effects or not rewind.lists_effects:
        lines.append("the superseded turns may have done things that are not listed here")
    return lines


def event_text(event: ThreadEvent, prefix: str = "") -> str:
    """Format an event with its type on every line, so that no text can pass for another event."""
    return multiline(describe(event), f"{prefix}{event.type}: ")


def match_text(match: ThreadMatch) -> str:
    """Format a result of a search on one line."""
    return multiline(" ".join(match.excerpt.split()), f"{match.thread} {match.position} {match.type}: ")
