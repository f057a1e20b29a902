"""Turn a `TaskInfo` and a part of the task's journal into the rows of its timeline, a waterfall chart. Pure.

Entries are shortened before they are cached, so neither the cache nor a page grows with the values in a journal.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Literal

from coordinator.api.records import AttemptInfo, TaskInfo
from coordinator.api.v1.task_pb2 import JournalEntry
from coordinator.common.console.formatting import word
from coordinator.fleet.tasks.children import ENTRY_PREFIX
from coordinator.fleet.tasks.cli.formatting import call_usage_text
from coordinator.fleet.tasks.entry_details import EntryDetails, WakeCause
from coordinator.fleet.tasks.history import Step, is_shown, shorten
from coordinator.fleet.tasks.model_calls import ModelMessage

NAME_CHARS_MAX = 100
TEXT_CHARS_MAX = 1_500
"""The maximum characters displayed of a result, an error or a model's reply, and of a prompt's messages together."""
ERROR_NOTE_CHARS_MAX = 200
"""The maximum characters displayed of a step's error before its row is expanded."""
MESSAGES_MAX = 25
SHORT_GAP_MS = 50
"""The minimum pause between two attempts, in milliseconds, that gets its own row in the timeline."""


@dataclass(frozen=True, slots=True)
class Row:
    """One bar of a task's timeline: time in a queue, an attempt, a step, a model call, a wait or a child task."""

    kind: Literal["queue", "attempt", "step", "call", "wait", "child"]
    name: str
    start_ms: int
    end_ms: int
    """When the activity ended, in Unix milliseconds; 0 while it is still in progress."""
    state: str = ""
    note: str = ""
    texts: Sequence[tuple[str, str]] = ()
    """(label, text) pairs, such as a step's result or a model's prompt, which appear when the row is expanded."""
    is_cut: bool = False
    index: int = 0
    """The index of the row's journal entry, from 1; 0 for a queue or attempt row, which has no entry."""
    attempt: int = 0
    link: str = ""
    """The id that the row links to: the worker of an attempt, or a child task."""
    path: str = ""
    """For a wait, the call's path in the journal. The rows of a wait's start and end are matched by it."""
    role: str = ""
    """The purpose that the code of a finished step declared for it, such as "effect" or "bookkeeping"."""
    usage: str = ""
    """A model call's tokens and cost."""


def entry_row(entry: JournalEntry, chars_max: int = TEXT_CHARS_MAX) -> Row | None:
    """Return the row of an entry of the step log, or None if only a replay needs it."""
    if not is_shown(entry) and entry.kind != "wait":
        return None
    name, start_ms = shorten(entry.name, NAME_CHARS_MAX), entry.started_unix_ms
    row = Row("step", name, start_ms, max(start_ms, entry.finished_unix_ms), index=entry.index, attempt=entry.attempt)
    texts = [("result", entry.value)]
    # An instance can write anything into its journal. What cannot be decoded is shown as it is stored.
    with suppress(ValueError, TypeError, LookupError, AttributeError, ArithmeticError, RecursionError):
        if entry.kind == "call":
            return _call_row(row, Step.from_entry(0, entry), chars_max)
        if entry.child_id:
            return replace(row, kind="child", name=name.removeprefix(ENTRY_PREFIX), link=entry.child_id)
        if entry.kind == "wait":
            return replace(row, kind="wait", end_ms=0, path=shorten(_details(entry).path))
        if entry.kind == "wake":
            details = _details(entry)
            note = _wake_note(name, details.woken_by)
            row = replace(row, kind="wait", note=note, path=shorten(details.path.removesuffix("e")))
            texts = [("signal", entry.value)] * (note == "signalled")
            if texts and details.woken_by and details.woken_by.sender:
                row = replace(row, note=shorten(f"signalled by {details.woken_by.sender}"))
        elif entry.kind == "failure" and (path := _details(entry).path).endswith("e"):
            row, texts = replace(row, kind="wait", note="cancelled", path=shorten(path.removesuffix("e"))), []
        elif entry.kind == "failure":
            error = Step.from_entry(0, entry).error
            row = replace(row, state="failed", note=shorten(error, ERROR_NOTE_CHARS_MAX))
            texts = [("error", error)]
        elif name == "ctx.result":
            row = replace(row, kind="wait")
        else:
            row = replace(row, role=_details(entry).role)
            if row.role == "work":  # Its value is a framework's checkpoint, and not its result.
                texts = []
    is_cut = any(len(text) > chars_max for _, text in texts)
    return replace(row, texts=[(label, shorten(text, chars_max)) for label, text in texts], is_cut=is_cut)


def _details(entry: JournalEntry) -> EntryDetails:
    return EntryDetails.from_json(entry.details)


def _wake_note(name: str, cause: WakeCause | None) -> str:
    """Return the words for how a wait has ended."""
    if cause is None:
        return "" if name == "ctx.sleep" else "timed out"
    return "a task ended" if cause.signal_id is None else "signalled"


def _call_row(row: Row, step: Step, chars_max: int) -> Row:
    call = step.model_call
    assert call is not None
    prompt = call.prompt[-MESSAGES_MAX:]
    share = chars_max // max(1, len(prompt))
    if call.repeated_messages:
        earlier = f"The first {call.repeated_messages:d} messages are those of call {call.repeated_from:d}."
        prompt = [ModelMessage("repeated", earlier), *prompt]
    limited = [("parameters", call.parameters, chars_max), *((each.role, each.text, share) for each in prompt)]
    limited += [("reply", call.reply, chars_max), ("error", call.error, chars_max)]
    notes = [f"call {call.number:d}", call_usage_text(call)]
    notes += [f"finish reason {call.finish_reason}"] * (call.finish_reason not in ("", "stop"))
    return replace(
        row,
        kind="call",
        state="failed" if call.error else "",
        note=shorten(" · ".join(notes)),
        usage=shorten(call_usage_text(call)),
        texts=[(shorten(label, 40), shorten(text, limit)) for label, text, limit in limited if text],
        is_cut=any(len(text) > limit for _, text, limit in limited),
    )


def arrange(
    task: TaskInfo, steps: Sequence[Row], children: Mapping[str, TaskInfo], *, is_first: bool, is_last: bool
) -> list[Row]:
    """Return one stage's queueing, attempts and steps in the order in which they began.

    Args:
        steps: The rows of consecutive entries.
        children: The child tasks that are still stored, by task id.
        is_first: Whether `steps` start at the start of the journal. If not, earlier attempts are left out.
        is_last: Whether `steps` reach the end of the journal. If not, later attempts are left out.
    """
    begun = {row.path: row for row in steps if row.kind == "wait" and not row.end_ms}
    ended = {row.path for row in steps if row.kind == "wait" and row.end_ms}
    by_attempt: defaultdict[int, list[Row]] = defaultdict(list)
    for row in steps:
        if row.kind == "child":
            row = _with_record(row, children.get(row.link))
        elif row.kind == "wait" and not row.end_ms:
            if row.path in ended or not is_last:
                continue
            note = "did not end" if task.finished_unix_ms else "still waiting"
            row = replace(row, end_ms=task.finished_unix_ms, note=note)
        # A long wait is ended by a later attempt than the one that it belongs to.
        by_attempt[begun.get(row.path, row).attempt].append(row)
    numbers = [row.attempt for row in steps] or [0]
    rows, attempts = [], {each.number: each for each in task.attempts}
    if is_first and (not attempts or 1 in attempts):
        end_ms = attempts[1].started_unix_ms if attempts else task.finished_unix_ms
        rows.append(Row("queue", "Queued", task.submitted_unix_ms, end_ms))
    for number in sorted({*attempts, *by_attempt}):
        if (number < min(numbers) and not is_first) or (number > max(numbers) and not is_last):
            continue
        own = sorted(by_attempt[number], key=lambda row: (row.start_ms, row.index))
        if attempt := attempts.get(number):
            rows += [_attempt_row(attempt), *own, *_gap(task, attempt, attempts.get(number + 1))]
        else:  # A record keeps only its latest attempts.
            end_ms = max(row.end_ms for row in own)
            rows += [Row("attempt", f"Attempt {number}", own[0].start_ms, end_ms, note="no longer recorded"), *own]
    return rows


def _with_record(row: Row, child: TaskInfo | None) -> Row:
    if child is None:
        return replace(row, note="no record: it is not queued yet, was refused, or has expired")
    return replace(row, end_ms=child.finished_unix_ms, state=child.state, note=child.waiting_reason)


def _attempt_row(attempt: AttemptInfo) -> Row:
    version = attempt.app_version and f"version {attempt.app_version}"
    return Row(
        "attempt",
        f"Attempt {attempt.number}",
        attempt.started_unix_ms,
        attempt.finished_unix_ms,
        word(attempt.outcome) if attempt.outcome else "running",
        " · ".join(
            filter(None, [f"{attempt.tokens:,.0f} tokens" * bool(attempt.tokens), shorten(attempt.error), version])
        ),
        link=attempt.instance_id,
    )


def _gap(task: TaskInfo, attempt: AttemptInfo, following: AttemptInfo | None) -> Iterator[Row]:
    """Yield a row for the wait after an attempt, if any: until the next attempt, or open if the task still waits."""
    start_ms, end_ms = attempt.finished_unix_ms, following.started_unix_ms if following else task.finished_unix_ms
    if (end_ms - start_ms < SHORT_GAP_MS) if following else task.state != "waiting":
        return
    names = {"suspended": "Suspended", "paused": "Paused", "outage": "Waiting for a provider"}
    name = "Waiting for a quota" if attempt.is_over_quota else names.get(attempt.outcome, "Waiting to run again")
    yield Row("queue", name, start_ms, end_ms)


def time_axis(rows: Sequence[Row], now_ms: int, *, is_whole: bool) -> tuple[int, int]:
    """Return the start and end of the timeline's axis, in Unix milliseconds.

    Unless the rows show the whole journal (`is_whole`), the axis spans only the rows of journal entries.
    """
    shown = rows if is_whole else [row for row in rows if row.index] or rows
    start_ms = min((row.start_ms for row in shown), default=now_ms)
    # A child that outlives the task would shrink all other bars.
    return start_ms, max([start_ms + 1, *(row.end_ms or now_ms for row in shown if row.kind != "child")])
