"""Hand the changes to the tools' shared object from one turn on to the next."""

from __future__ import annotations

import json
from contextlib import suppress

from worker_agent.integrations.common import snapshot
from worker_agent.integrations.common.history import Json


class CarriedObject:
    """Pydantic AI's `deps`, or the OpenAI Agents SDK's `context`.

    Creating it applies the `state` that earlier turns have left.
    """

    def __init__(self, shared: object, state: Json) -> None:
        self._shared = shared
        self._prefix = f"context {type(shared).__name__} "
        for key, change in state.items():
            if key.startswith(self._prefix):
                with suppress(ValueError, AttributeError):  # A deployment has changed the field.
                    snapshot.apply(shared, change)
        self._before = snapshot.snapshot(shared)
        self._changed_slots: dict[snapshot.Slot, bool] = {}

    def changes(self) -> Json:
        """Return the state that this turn has changed so far."""
        shared = self._shared
        after = snapshot.snapshot(shared, like=self._before)
        self._changed_slots.update(snapshot.changed_slots(self._before, after))
        kept = {slot: in_place for slot, in_place in self._changed_slots.items() if snapshot.is_data(shared, slot)}
        changes, _ = snapshot.describe(shared, kept)
        return {self._prefix + json.dumps(snapshot.slot_of(change)): change for change in changes}
