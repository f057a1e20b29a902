"""Decide whether a recorded reply answers a call of `ctx.llm` whose request has changed. Pure.

People edit prompts every day, and a model call has no effect in the world. So unlike another step, it can match an
entry that has other inputs. The invariant: the handler never acts on the reply to one call as if it were another's.

1. An identical request gets its own entry, like any step.
2. Otherwise the call is the recorded one with the same *conversation* and the same occurrence among such calls. Its
   reply stands if it was shown, or if the task has acted on it. If not, the call is made again.
3. That does not hold for an entry that a revision has released, as after a conflict: its system prompt may have the
   value that has changed since.
4. Calls with the same conversation differ only in what may be edited, so an insertion or a swap can look like an edit.
   The task is paused if two of them have changed their system messages, or if one makes the request of another.
   Concurrent ones may also begin in another order, so until a commit point follows, only their own entries answer them.
5. A call with another conversation pauses the task like any changed step. An operator may accept that difference, or
   a doubt of rule 4. The reply of the call that had the same position then stands.

A reply that stands for the wrong call does no harm before rule 4 finds out, because a replay has no effects.
"""

from __future__ import annotations

from collections import defaultdict
from dataclasses import replace
from typing import NamedTuple

from coordinator.features.tasks.differences import Difference, difference_id
from worker_agent.errors import NonDeterministic
from worker_agent.runtime.replay.differences import ADVICE
from worker_agent.runtime.replay.identity import CallIdentity, ModelRequest, differing_inputs
from worker_agent.runtime.replay.journal import Journal
from worker_agent.runtime.replay.records import CallRecord, RecordedRequest, parent_path
from worker_agent.runtime.replay.scopes import CallScope
from worker_agent.runtime.requests import Invocation

STREAM_INPUT = "stream"
"""The name in `CallIdentity.inputs` of whether the reply is shown."""
_ADVICE_FOR_EDIT = f"if the recorded reply still fits, run `clusterctl tasks keep-replies`; otherwise {ADVICE}"


class _Edited(NamedTuple):
    """A call whose system messages differ from the recorded ones."""

    request: ModelRequest
    reply_stands: bool


class ModelCalls:
    """The calls of `ctx.llm` in one attempt."""

    def __init__(self, journal: Journal, invocation: Invocation) -> None:
        self._journal = journal
        self._invocation = invocation
        self._by_conversation: dict[tuple[str, str, int], CallRecord] = {}
        """The entries of earlier attempts, by the path of their scope, their conversation and their occurrence."""
        self._by_position: dict[tuple[str, int], CallRecord] = {}
        """The same entries, by the path of their scope and their position."""
        self._last_action = 0
        """The number of the last recorded step, child or wait."""
        self._returned_before_action = 0
        """The number of the last entry that had been returned to the handler when one of those began."""
        self._taken_paths: set[str] = set()
        """The paths of the entries that have answered a changed request."""
        self._edited: defaultdict[tuple[str, str], list[_Edited]] = defaultdict(list)
        """By the path of their scope and their conversation."""
        self._differences: dict[CallRecord, Difference] = {}
        """For an entry, why it does not answer the call in its position."""

    def load(self) -> None:
        """Index the entries of earlier attempts, once the journal has them."""
        for record in self._journal.unmatched.values():
            if record.role in ("effect", "model"):
                self._last_action = max(self._last_action, record.number)
                self._returned_before_action = max(self._returned_before_action, record.began_after)
            request = record.request
            if request and not record.is_released:
                scope_path = parent_path(record.path)
                self._by_conversation[scope_path, request.conversation, request.occurrence] = record
                self._by_position[scope_path, request.position] = record

    def match(
        self, call: CallRecord, scope: CallScope, identity: CallIdentity, *, may_be_new: bool
    ) -> CallRecord | None:
        """Give a call that begins now the path of the entry that answers it, if there is one.

        Args:
            call: The call.
            scope: Where it is made.
            identity: Its identity, with a `request`.
            may_be_new: Whether even unchanged code could make it for the first time here, because it is in a branch
                that the last attempt may not have finished.

        Returns:
            The call's entry if that is outdated. The caller must drop it, so that the model is asked again.

        Raises:
            NonDeterministic: The call cannot be told from another one.
        """
        request = identity.request
        assert request
        occurrence = scope.count(request.conversation)
        call.request = RecordedRequest(
            position=scope.count("model calls"),
            conversation=request.conversation,
            occurrence=occurrence,
            system=request.system,
            options=request.options,
            has_twin=occurrence > 1,
        )

        identical = self._journal.unmatched.get(call.path)
        if identical:
            if identical.is_released:
                self._journal.revise(confirmed=[identical.number])
            return None
        if call.path in self._taken_paths:
            summary = "a model call has the request of another one, as if calls were inserted or swapped"
            raise NonDeterministic(Difference(summary=summary, advice=ADVICE, step=call.name))

        same_conversation = self._by_conversation.get((scope.path, request.conversation, occurrence))
        if same_conversation and self._is_available(same_conversation):
            if may_be_new and self._may_belong_to_twin(same_conversation):
                return None
            return self._match_edited(call, scope, request, same_conversation)
        same_position = self._by_position.get((scope.path, call.request.position))
        if same_position and self._is_available(same_position):
            self._match_if_accepted(call, identity, same_position)
        return None

    def note_twins(self, call: CallRecord, scope: CallScope) -> None:
        """Complete the entry of a call that is about to end."""
        assert call.request
        call.request = call.request._replace(has_twin=scope.occurrences[call.request.conversation] > 1)

    def explain(self, missing: CallRecord, location: str) -> Difference | None:
        """Return how a model call differs from an entry that the replay has not matched, if one took its position."""
        difference = self._differences.get(missing)
        return replace(difference, location=location) if difference else None

    def _may_belong_to_twin(self, recorded: CallRecord) -> bool:
        """Return whether to leave an entry for another branch. The task is paused only if none matches it."""
        assert recorded.request
        if not recorded.request.has_twin:
            return False
        summary = "one of several concurrent model calls with the same messages has changed"
        difference = Difference(summary=summary, advice=_ADVICE_FOR_EDIT, step=recorded.name, can_keep_reply=True)
        self._differences[recorded] = difference
        return not self._is_accepted(difference)

    def _match_edited(
        self, call: CallRecord, scope: CallScope, request: ModelRequest, recorded: CallRecord
    ) -> CallRecord | None:
        """Apply rules 2 and 4. Return the entry if it is outdated."""
        assert recorded.request
        is_same_code = self._invocation.is_same_code
        if is_same_code and recorded.request.options != request.options:
            self._differences[recorded] = _difference_in(("options",), step=call.name, can_keep_reply=False)
            return None
        reply_stands = request.is_shown or self._was_acted_on(recorded) or is_same_code
        if recorded.request.system != request.system:
            self._refuse_possible_swap(call, scope, _Edited(request, reply_stands))
        if not reply_stands:
            return recorded
        self._take(call, recorded)
        return None

    def _refuse_possible_swap(self, call: CallRecord, scope: CallScope, edited: _Edited) -> None:
        others = self._edited[scope.path, edited.request.conversation]
        # Equal requests, as in a loop, may have each other's replies. Calls that are made again get no recorded one.
        may_be_swapped = any(
            other.request != edited.request and (other.reply_stands or edited.reply_stands) for other in others
        )
        others.append(edited)
        if not may_be_swapped:
            return
        summary = "two model calls differ only in their system messages, and both have changed, so they may be swapped"
        difference = Difference(summary=summary, advice=_ADVICE_FOR_EDIT, step=call.name, can_keep_reply=True)
        if not self._is_accepted(difference):
            raise NonDeterministic(difference)

    def _match_if_accepted(self, call: CallRecord, identity: CallIdentity, recorded: CallRecord) -> None:
        """Apply rule 5. The task is not paused yet, because another branch may still match the entry."""
        assert call.request
        assert recorded.request
        if recorded.request.conversation == call.request.conversation:
            return  # Only its occurrence differs, so there is no edit to name.
        parts = differing_inputs(recorded.inputs or {}, identity) or ("the order of messages",)
        # A private call in the position of a shown one, or the reverse, is another call and no edit.
        difference = _difference_in(parts, step=call.name, can_keep_reply=STREAM_INPUT not in parts)
        if self._is_accepted(difference):
            self._take(call, recorded)
        else:
            self._differences[recorded] = difference

    def _was_acted_on(self, record: CallRecord) -> bool:
        if record.is_ordered:
            return record.number <= self._returned_before_action
        # The call was made during a replay, after a conflict. Later entries do not say whether they began after it.
        return record.number < self._last_action

    def _is_available(self, record: CallRecord) -> bool:
        return self._journal.unmatched.get(record.path) is record and not record.is_released

    def _is_accepted(self, difference: Difference) -> bool:
        return difference_id(self._invocation.name, difference.summary) in self._invocation.accepted_differences

    def _take(self, call: CallRecord, recorded: CallRecord) -> None:
        call.path = recorded.path
        self._taken_paths.add(recorded.path)


def _difference_in(parts: tuple[str, ...], *, step: str, can_keep_reply: bool) -> Difference:
    summary = f"a model call differs from the recorded one in: {', '.join(parts)}"
    advice = _ADVICE_FOR_EDIT if can_keep_reply else ADVICE
    return Difference(summary=summary, advice=advice, step=step, inputs=parts, can_keep_reply=can_keep_reply)
