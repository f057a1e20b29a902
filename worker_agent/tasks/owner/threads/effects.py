"""Record what turns have done, so that a rewind, which undoes nothing, does not hide it. No I/O.

While a turn runs, its task's row collects its effects. A handler announces a step before it begins, and an attempt's
writes arrive in order, so the row is complete once the attempt's last write has come. Only a handler that crashes or
hangs may take an announcement with it, and that write then says so.

The turn's `end` repeats them, because the row expires before the thread. It also lets a client ask before it rewinds.
A `rewind` sums up the events that it supersedes, including earlier rewinds.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, MutableSequence, Sequence
from contextlib import suppress

from google.protobuf.message import DecodeError

from coordinator.api.v1.dispatch_pb2 import TurnChanges
from coordinator.api.v1.journal_pb2 import TaskRow
from coordinator.api.v1.state_pb2 import Mutation
from coordinator.api.v1.task_pb2 import JournalEntry
from coordinator.api.v1.thread_pb2 import ThreadEvent
from coordinator.apps.threads.model import EFFECTS_VERSION_MIN, OWN_PREFIX
from coordinator.fleet.tasks.entry_details import EntryDetails
from worker_agent.tasks.owner.store import journal
from worker_agent.tasks.owner.store.rows import STEPS
from worker_agent.tasks.owner.store.tenant import Tenant

LISTED_MAX = 100
_NAME_CHARS_MAX = 100
_PROMPT_CHARS_MAX = 200


def finished_steps(tenant: Tenant, row: TaskRow, *, after: int) -> list[str]:
    """Return the names of the successful steps with an effect, from one page of a task's step log."""
    page = journal.read_log(tenant, row, STEPS, after=after)
    return list(_names_of_effects(page))[:LISTED_MAX]


def note_steps(row: TaskRow, names: Iterable[str]) -> None:
    """Record that a task's steps are about to begin."""
    if _is_tracked(row):
        _note_names(row, row.effects.step_names, names)


def note_child(row: TaskRow, name: str) -> None:
    """Record that a task has submitted another."""
    if _is_tracked(row):
        _note_names(row, row.effects.child_names, [name])


def note_commit(row: TaskRow, changes: TurnChanges) -> None:
    """Record the changes that a task's handler has committed. An adapter stores its history without a commit."""
    if _is_tracked(row) and (changes.schedules or not all(map(_trims_history, changes.mutations))):
        row.effects.has_changed_state = True


def note_missing_writes(row: TaskRow) -> None:
    """Record that an attempt has ended without all of its writes, so that it may have begun any step."""
    if _is_tracked(row):
        row.effects.is_incomplete = True


def _is_tracked(row: TaskRow) -> bool:
    return bool(row.task.thread) and row.task.cluster_version >= EFFECTS_VERSION_MIN


def _trims_history(mutation: Mutation) -> bool:
    """Return whether a change only shortens a thread's log, as an adapter does after a reset."""
    return mutation.key.startswith(OWN_PREFIX) and mutation.HasField("log") and not mutation.log.values


def _note_names(row: TaskRow, field: MutableSequence[str], names: Iterable[str]) -> None:
    if not _add_names(field, names):
        row.effects.is_incomplete = True


def add_turn(event: ThreadEvent, row: TaskRow) -> None:
    """List a turn's effects in an event."""
    event.lists_effects = True
    _add_effects(event, step_names=row.effects.step_names, child_names=row.effects.child_names)
    event.has_changed_state |= row.effects.has_changed_state
    event.has_unlisted_effects |= row.effects.is_incomplete or not _is_tracked(row)


def add_superseded(rewind: ThreadEvent, events: Sequence[ThreadEvent]) -> None:
    """Add to a rewind the approvals and the other effects of the events that it supersedes."""
    rewind.lists_effects = True
    # A second answer corrects the first.
    answers = {each.approval_id: each.value for each in events if each.type == "answer"}
    prompts: list[str] = []
    for event in events:
        prompts += event.approved_prompts
        if event.type == "approval" and not event.is_front_end_call and answers.get(event.id) == "true":
            prompt = event.text or ", ".join(call.name for call in event.tool_calls) or event.signal
            prompts.append(prompt[:_PROMPT_CHARS_MAX])
        if event.type in ("end", "rewind"):
            step_names = [*event.effect_step_names, *event.step_names]
            _add_effects(rewind, step_names=step_names, child_names=event.child_task_names)
            rewind.has_changed_state |= event.has_changed_state
            rewind.has_unlisted_effects |= event.has_unlisted_effects or not event.lists_effects
    rewind.approved_prompts.extend(prompts[:LISTED_MAX])
    rewind.has_unlisted_effects |= len(prompts) > LISTED_MAX


def _add_effects(event: ThreadEvent, *, step_names: Iterable[str], child_names: Iterable[str]) -> None:
    event.has_unlisted_effects |= not _add_names(event.effect_step_names, step_names)
    event.has_unlisted_effects |= not _add_names(event.child_task_names, child_names)


def _add_names(field: MutableSequence[str], names: Iterable[str]) -> bool:
    """Add to a list the names that it lacks. Return whether it had room for all."""
    for name in names:
        short_name = name[:_NAME_CHARS_MAX]
        if short_name in field:
            continue
        if len(field) >= LISTED_MAX:
            return False
        field.append(short_name)
    return True


def _names_of_effects(page: Iterable[bytes]) -> Iterator[str]:
    for stored in page:
        # An instance can send anything.
        with suppress(DecodeError, ValueError, RecursionError):
            entry = JournalEntry.FromString(stored)
            if entry.kind != "step":
                continue
            details = EntryDetails.from_json(entry.details)
            # Only `ctx.step` records its inputs. An adapter's steps store their results, or carry out no call.
            if details.role == "effect" and details.inputs:
                yield entry.name[:_NAME_CHARS_MAX]
