"""Decide whether a recorded reply answers a call of `ctx.llm` whose request has changed. No I/O.

People edit prompts every day, and a model call has no effect in the world. So unlike another step, it can match an
entry that has other inputs. The invariant: the handler never acts on the reply to one call as if it were another's.

1. An identical request gets its own entry, like any step.
2. Otherwise the call is the recorded one with the same *conversation* and the same occurrence among such calls. Its
   reply stands if it was streamed, or if the task has acted on it. If not, the call is made again.
3. That does not hold for an entry that a revision has released, as after a conflict: its system prompt may have the
   value that has changed since.
4. Calls with the same conversation differ only in what may be edited, so an insertion or a swap can look like an edit.
   The task is paused if two of them have changed their system messages, or if one makes the request of another.
   It is also paused if system messages have moved from one call to another, as when a chain's stages are swapped.
   Concurrent ones may also begin in another order, so until a commit point follows, only their own entries answer them.
5. A call with another conversation pauses the task like any changed step. An operator may accept that difference, or
   a doubt of rule 4. The reply of the call that had the same position then stands. If only the `response_format`
   differs, and that reply still fits it, rule 2 applies instead.
6. An acceptance lasts for one replay, which records each changed request with the entry that has answered it. From then
   on that request counts as the entry's own in rules 1 and 2, and any other change is judged anew.
7. `AppTester` replays a finished handler with `Invocation.is_same_code`. No edit explains a difference there, so other
   options pause the task. With other system messages the reply always stands, because that check calls no model.

A reply that stands for the wrong call does no harm before rule 4 finds out, because a replay has no effects.
"""

from __future__ import annotations

from collections import defaultdict
from dataclasses import replace
from enum import Enum, auto
from typing import NamedTuple

import msgspec

from coordinator.fleet.tasks.differences import Difference, difference_id
from coordinator.fleet.tasks.entry_details import RecordedRequest
from worker_agent.common.protocol.requests import Invocation
from worker_agent.errors import NonDeterministic
from worker_agent.runtime.replay.entries.differences import ADVICE
from worker_agent.runtime.replay.entries.identity import CallIdentity, ModelRequest, differing_inputs
from worker_agent.runtime.replay.entries.paths import parent_path
from worker_agent.runtime.replay.entries.records import AcceptedRequest, CallRecord
from worker_agent.runtime.replay.journal import Journal
from worker_agent.runtime.replay.scopes import CallScope
from worker_agent.runtime.replay.state.actions import STREAM_INPUT

FORMAT_INPUT = "response_format"
_ADVICE_FOR_EDIT = f"if the recorded reply still fits, run `clusterctl tasks keep-replies`; otherwise {ADVICE}"
ADVICE_FOR_DOUBT = (
    "if they hold the time or a random value, take it from ctx.now() or ctx.uuid(), or every replay pauses; "
    "if the calls are still in the same order, run `clusterctl tasks keep-replies`; "
    "otherwise roll back, or use ctx.patched"
)


class Outcome(Enum):
    """The result of looking for the recorded reply to a call of `ctx.llm`."""

    IDENTICAL = auto()
    """An identical request is recorded, and the call gets its outcome."""
    REUSED = auto()
    """The request has changed but the recorded reply is kept, so the call must take that entry's path."""
    OUTDATED = auto()
    """The request has changed and its reply was not used, so the entry must be dropped and the model asked again."""
    NEW = auto()
    """No entry corresponds to the call. Like any new step, the call waits for the end of the replay."""
    DIFFERENT = auto()
    """The corresponding entry cannot be used for this request, so the call waits for the end of the replay.

    The task is paused unless another asyncio task or thread matches the entry. `ModelCalls.explain` says why.
    """


class Match(NamedTuple):
    """The result of `ModelCalls.match`: an `Outcome`, and the journal entry concerned, which is None only for `NEW`."""

    outcome: Outcome
    entry: CallRecord | None = None


class _Known(NamedTuple):
    """An entry, with its own request or one that an operator has accepted for it."""

    entry: CallRecord
    request: RecordedRequest


class _Edited(NamedTuple):
    """A call whose system messages differ from the recorded ones."""

    request: ModelRequest
    reply_stands: bool


class ModelCalls:
    """Matches one attempt's calls of `ctx.llm` with recorded replies, even if their requests have been edited."""

    def __init__(self, journal: Journal, invocation: Invocation) -> None:
        self._journal = journal
        self._invocation = invocation
        self._by_conversation: dict[tuple[str, str, int], _Known] = {}
        """The entries of earlier attempts, by the path of their scope, their conversation and their occurrence."""
        self._by_position: dict[tuple[str, int], CallRecord] = {}
        """The recorded model calls, by the path of their scope and their `RecordedRequest.position`."""
        self._by_accepted_path: dict[str, CallRecord] = {}
        """The recorded model calls, by the paths of the changed requests that an operator has accepted for them."""
        self._lost_systems: set[tuple[str, str]] = set()
        """The (scope path, digest) pairs of the old system messages of edited calls that keep their replies."""
        self._gained_systems: set[tuple[str, str]] = set()
        """The (scope path, digest) pairs of edited calls' new system messages.

        One in `_lost_systems` suggests a swap.
        """
        self._last_action = 0
        """The number of the last recorded step, child or wait."""
        self._returned_before_action = 0
        """The number of the last entry that the handler had received when a recorded step, child or wait began."""
        self._taken_paths: set[str] = set()
        """The paths of the entries that have answered a changed request, and of their accepted requests."""
        self._edited: defaultdict[tuple[str, str], list[_Edited]] = defaultdict(list)
        """The calls whose system messages have changed, by the path of their scope and their conversation digest."""
        self._differences: dict[CallRecord, Difference] = {}
        """For each entry that could not be reused, how the corresponding call of this attempt differs from it."""

    def load(self) -> None:
        """Index the entries of earlier attempts, once the journal has them."""
        for record in self._journal.unmatched.values():
            if record.role in ("effect", "model"):
                self._last_action = max(self._last_action, record.number)
                self._returned_before_action = max(self._returned_before_action, record.began_after)
            if record.request and not record.is_released:
                self._index(record, record.request)

    def _index(self, record: CallRecord, own_request: RecordedRequest) -> None:
        scope_path = parent_path(record.path)
        self._by_position[scope_path, own_request.position] = record
        for request in own_request, *(each.request for each in record.accepted):
            self._by_conversation[scope_path, request.conversation, request.occurrence] = _Known(record, request)
        for accepted in record.accepted:
            self._by_accepted_path[accepted.path] = record

    def count(self, scope: CallScope, request: ModelRequest) -> RecordedRequest:
        """Count a call that begins now, and return what its entry keeps of the request."""
        occurrence = scope.count(request.conversation)
        return RecordedRequest(
            position=scope.count("model calls"),
            conversation=request.conversation,
            occurrence=occurrence,
            system=request.system,
            options=request.options,
            has_twin=occurrence > 1,
        )

    def match(self, call: CallRecord, scope: CallScope, identity: CallIdentity, *, may_be_new: bool) -> Match:
        """Decide which entry answers a call that begins now.

        Args:
            call: The call, with the `request` from `count`. It is not changed.
            scope: Where it is made.
            identity: Its identity, with a `request`.
            may_be_new: Whether even unchanged code could make it for the first time here, because it is in a branch
                that the last attempt may not have finished.

        Raises:
            NonDeterministic: The call cannot be told from another one.
        """
        assert identity.request
        assert call.request
        identical = self._journal.unmatched.get(call.path)
        if identical:
            if identical.is_released:
                self._journal.revise(confirmed=[identical.number])
            return Match(Outcome.IDENTICAL, identical)
        if call.path in self._taken_paths:
            summary = "a model call has the request of another one, as if calls were inserted or swapped"
            raise NonDeterministic(Difference(summary=summary, advice=ADVICE, step=call.name))

        accepted = self._by_accepted_path.get(call.path)
        if accepted and self._is_available(accepted):
            return self._reuse(call, accepted)

        known = self._by_conversation.get((scope.path, call.request.conversation, call.request.occurrence))
        if known and self._is_available(known.entry):
            if may_be_new and self._may_belong_to_twin(known):
                return Match(Outcome.DIFFERENT, known.entry)
            return self._match_edited(call, scope, identity.request, known)

        same_position = self._by_position.get((scope.path, call.request.position))
        if same_position and self._is_available(same_position):
            if not may_be_new and self._still_fits(same_position, identity):
                assert same_position.request
                return self._match_edited(call, scope, identity.request, _Known(same_position, same_position.request))
            return self._match_by_position(call, identity, same_position)
        return Match(Outcome.NEW)

    def note_twins(self, call: CallRecord, scope: CallScope) -> None:
        """Set `has_twin` in an ending call's request: whether another call in its scope has the same conversation."""
        assert call.request
        has_twin = scope.occurrences[call.request.conversation] > 1
        call.request = msgspec.structs.replace(call.request, has_twin=has_twin)

    def explain(self, missing: CallRecord, location: str) -> Difference | None:
        """Return how a model call differs from an entry that the replay has not matched, if one took its position."""
        difference = self._differences.get(missing)
        return replace(difference, location=location) if difference else None

    def _may_belong_to_twin(self, known: _Known) -> bool:
        """Return whether an entry may belong to a concurrent call with the same conversation, and is left for it.

        The task is paused only if no call matches the entry.
        """
        if not known.request.has_twin:
            return False
        summary = "one of several concurrent model calls with the same messages has changed"
        difference = Difference(summary=summary, advice=ADVICE_FOR_DOUBT, step=known.entry.name, can_keep_reply=True)
        self._differences[known.entry] = difference
        return not self._is_accepted(difference)

    def _match_edited(self, call: CallRecord, scope: CallScope, request: ModelRequest, known: _Known) -> Match:
        """Decide whether a call with edited system messages, options or format keeps its recorded reply.

        See rules 2, 4 and 7 in the module's docstring.
        """
        is_same_code = self._invocation.is_same_code
        if is_same_code and known.request.options != request.options:
            self._differences[known.entry] = _difference_in(("options",), step=call.name, can_keep_reply=False)
            return Match(Outcome.DIFFERENT, known.entry)
        reply_stands = request.is_shown or self._was_acted_on(known.entry) or is_same_code
        if known.request.system != request.system:
            if reply_stands:
                self._lost_systems.add((scope.path, known.request.system))
            self._gained_systems.add((scope.path, request.system))
            self._refuse_possible_swap(call, scope, _Edited(request, reply_stands))
        if not reply_stands:
            return Match(Outcome.OUTDATED, known.entry)
        return self._reuse(call, known.entry)

    def _refuse_possible_swap(self, call: CallRecord, scope: CallScope, edited: _Edited) -> None:
        others = self._edited[scope.path, edited.request.conversation]
        # Equal requests, as in a loop, may have each other's replies. Calls that are made again get no recorded one.
        may_be_swapped = any(
            other.request != edited.request and (other.reply_stands or edited.reply_stands) for other in others
        )
        others.append(edited)
        if may_be_swapped:
            doubt = "two model calls differ only in their system messages, and both have changed"
        elif self._lost_systems & self._gained_systems:
            doubt = "a model call has the system messages of another one"
        else:
            return
        summary = f"{doubt}, so they may be swapped"
        difference = Difference(summary=summary, advice=ADVICE_FOR_DOUBT, step=call.name, can_keep_reply=True)
        if not self._is_accepted(difference):
            raise NonDeterministic(difference)

    def _match_by_position(self, call: CallRecord, identity: CallIdentity, recorded: CallRecord) -> Match:
        """Match a call whose conversation has changed with the entry at the same position, if an operator accepts that.

        See rule 5 in the module's docstring.
        """
        assert call.request
        assert recorded.request
        if recorded.request.conversation == call.request.conversation:
            return Match(Outcome.NEW)  # Only its occurrence differs, so there is no edit to name.
        parts = differing_inputs(recorded.inputs or {}, identity) or ("the order of messages",)
        # A private call in the position of a shown one, or the reverse, is another call and no edit.
        difference = _difference_in(parts, step=call.name, can_keep_reply=STREAM_INPUT not in parts)
        if self._is_accepted(difference):
            return self._reuse(call, recorded)
        self._differences[recorded] = difference
        return Match(Outcome.DIFFERENT, recorded)

    def _still_fits(self, recorded: CallRecord, identity: CallIdentity) -> bool:
        """Return whether a call's conversation differs only in its `response_format`, which the reply still fits."""
        fits_format = identity.fits_format
        if fits_format is None or self._invocation.is_same_code:
            return False
        return differing_inputs(recorded.inputs or {}, identity) == (FORMAT_INPUT,) and fits_format(recorded.value)

    def _was_acted_on(self, record: CallRecord) -> bool:
        if record.is_ordered:
            return record.number <= self._returned_before_action
        # The call was released after a conflict. Later entries do not say whether they began after it.
        return record.number < self._last_action

    def _is_available(self, record: CallRecord) -> bool:
        return self._journal.unmatched.get(record.path) is record and not record.is_released

    def _is_accepted(self, difference: Difference) -> bool:
        return difference_id(self._invocation.name, difference.summary) in self._invocation.accepted_differences

    def _reuse(self, call: CallRecord, recorded: CallRecord) -> Match:
        """Reuse a recorded reply for a changed request, and record any operator's acceptance for later replays."""
        assert call.request
        accepted_paths = [each.path for each in recorded.accepted]
        self._taken_paths.update([recorded.path, *accepted_paths])
        # Also if this call needed no acceptance: rule 4 doubts only the second of two edited calls.
        if self._invocation.accepted_differences and call.path not in accepted_paths:
            self._journal.revise(accepted=[AcceptedRequest(recorded.number, call.path, call.request)])
        return Match(Outcome.REUSED, recorded)


def _difference_in(parts: tuple[str, ...], *, step: str, can_keep_reply: bool) -> Difference:
    summary = f"a model call differs from the recorded one in: {', '.join(parts)}"
    advice = _ADVICE_FOR_EDIT if can_keep_reply else ADVICE
    return Difference(summary=summary, advice=advice, step=step, inputs=parts, can_keep_reply=can_keep_reply)
