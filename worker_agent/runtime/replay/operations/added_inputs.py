"""Let a step match an entry that was recorded before the step gained an optional input. Pure.

An *optional input* is a field that holds its default, the object of a method, or `Step.inputs`. Each entry lists those
of its call. A replay leaves out the ones that an entry does not list, and the digest must then be the recorded one.

The invariant: every input that an entry has seen is still compared.
"""

from __future__ import annotations

import json
import math
from collections import defaultdict
from collections.abc import Mapping
from functools import cached_property

from worker_agent.runtime.replay.entries.identity import DECLARED_INPUT, OBJECT_INPUT, OPTIONAL_INPUTS, CallIdentity
from worker_agent.runtime.replay.entries.paths import enclosing_steps
from worker_agent.runtime.replay.journal import Journal
from worker_agent.runtime.replay.scopes import CallScope, digest_in_branch


class AddedInputs:
    """Chooses the digests of one attempt's steps that have optional inputs."""

    def __init__(self, journal: Journal) -> None:
        self._journal = journal

    def choose_digest(self, identity: CallIdentity, scope: CallScope) -> str:
        """Return the digest under which the journal knows a call that begins now, or else the call's own."""
        assert identity.digest_without
        if not self._first_numbers:
            return identity.digest
        optional = _optional_inputs(identity.inputs)
        additions = {optional - recorded for recorded in self._recorded_inputs[identity.name]}
        additions.add(optional & {OBJECT_INPUT, DECLARED_INPUT})  # An unfinished step has no entry with a list.
        former_digests = [identity.digest_without(added) for added in additions if added]

        def first_number(digest: str) -> float:
            path = scope.peek_path(digest_in_branch(digest) if identity.is_opaque else digest)
            return self._first_numbers.get(path, math.inf)

        # A loop may have made equal calls before and after a deployment, so the oldest entry goes first.
        return min([identity.digest, *former_digests], key=first_number)

    @cached_property
    def _first_numbers(self) -> dict[str, int]:
        """By the path of each recorded call, the number of the first entry at or inside it."""
        records = [*self._journal.unmatched.values(), *self._journal.values.values()]
        numbers: dict[str, int] = {}
        for record in sorted(records, key=lambda each: each.number):
            for path in record.path, *enclosing_steps(record.path):
                numbers.setdefault(path, record.number)
        return numbers

    @cached_property
    def _recorded_inputs(self) -> defaultdict[str, set[frozenset[str]]]:
        """By the name of a step, the sets of optional inputs that its entries have."""
        by_name: defaultdict[str, set[frozenset[str]]] = defaultdict(set)
        for record in self._journal.unmatched.values():
            by_name[record.name].add(_optional_inputs(record.inputs or {}))
        return by_name


def _optional_inputs(inputs: Mapping[str, str]) -> frozenset[str]:
    return frozenset(json.loads(inputs.get(OPTIONAL_INPUTS, "[]")))
