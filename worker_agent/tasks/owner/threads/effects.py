"""Record what turns have done, so that a rewind, which undoes nothing, does not hide it. No I/O.

A turn's `end` names its steps, because the task's journal expires before the thread. It also lets a client ask before
it rewinds. A `rewind` sums up the events that it supersedes, including earlier rewinds.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, MutableSequence, Sequence
from contextlib import suppress

from google.protobuf.message import DecodeError

from coordinator.api.v1.journal_pb2 import TaskRow
from coordinator.api.v1.task_pb2 import JournalEntry
from coordinator.api.v1.thread_pb2 import ThreadEvent
from coordinator.fleet.tasks.entry_details import EntryDetails
from worker_agent.tasks.owner.store import journal
from worker_agent.tasks.owner.store.rows import STEPS
from worker_agent.tasks.owner.store.tenant import Tenant

EFFECTS_VERSION_MIN = 3
"""The first cluster version at which events have `effect_step_names`, `approved_prompts` and `has_unlisted_effects`."""
LISTED_MAX = 100
_STEP_NAME_CHARS_MAX = 100
_PROMPT_CHARS_MAX = 200


def finished_steps(tenant: Tenant, row: TaskRow, *, after: int) -> list[str]:
    """Return the names of the successful steps with an effect, from one page of a task's step log."""
    page = journal.read_log(tenant, row, STEPS, after=after)
    return list(_names_of_effects(page, kinds=("step",)))[:LISTED_MAX]


def add_steps(event: ThreadEvent, tenant: Tenant, row: TaskRow) -> None:
    """Name a task's steps in an event. One that has failed may have taken effect too."""
    page = journal.read_log(tenant, row, STEPS, after=0)
    _add_step_names(event, _names_of_effects(page, kinds=("step", "failure")))
    if len(page) < row.steps:  # Reading on would block the event loop.
        event.has_unlisted_effects = True


def add_superseded(rewind: ThreadEvent, events: Sequence[ThreadEvent]) -> None:
    """Add to a rewind the approvals and steps of the events that it supersedes."""
    # A second answer corrects the first.
    answers = {each.approval_id: each.value for each in events if each.type == "answer"}
    for event in events:
        prompts = list(event.approved_prompts)
        if event.type == "approval" and not event.is_front_end_call and answers.get(event.id) == "true":
            prompt = event.text or ", ".join(call.name for call in event.tool_calls) or event.signal
            prompts.append(prompt[:_PROMPT_CHARS_MAX])
        _extend(rewind, rewind.approved_prompts, prompts)
        _add_step_names(rewind, [*event.effect_step_names, *event.step_names])
        if event.has_unlisted_effects:
            rewind.has_unlisted_effects = True


def _add_step_names(event: ThreadEvent, names: Iterable[str]) -> None:
    new_names = [name for name in dict.fromkeys(names) if name not in event.effect_step_names]
    _extend(event, event.effect_step_names, new_names)


def _extend(event: ThreadEvent, field: MutableSequence[str], items: list[str]) -> None:
    """Add to one of an event's lists as far as it has room."""
    room = LISTED_MAX - len(field)
    field.extend(items[:room])
    if len(items) > room:
        event.has_unlisted_effects = True


def _names_of_effects(page: Iterable[bytes], *, kinds: tuple[str, ...]) -> Iterator[str]:
    for stored in page:
        # An instance can send anything.
        with suppress(DecodeError, ValueError, RecursionError):
            entry = JournalEntry.FromString(stored)
            if entry.kind not in kinds:
                continue
            details = EntryDetails.from_json(entry.details)
            # Only `ctx.step` records its inputs. An adapter's steps store their results, or carry out no call.
            if details.role == "effect" and details.inputs:
                yield entry.name[:_STEP_NAME_CHARS_MAX]
