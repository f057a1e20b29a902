"""Keep a tool that runs again from changing the tools' shared object twice. Pure.

A tool's step records the whole new value of each slot that has changed while the tool ran (snapshot.py). Nothing shows
which of several concurrent tools has made a change. So a tool's unfinished try can leave changes behind in two ways:

- If the step is retried, they are still in the object. They are undone, provided that no other tool ran meanwhile.
- If the task is retried, they come back with the recorded value of a tool that ran at the same time.

A slot that may still hold such a change is *in doubt* for that tool. The task fails if the tool then changes it.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable

from worker_agent.integrations.common import snapshot
from worker_agent.integrations.common.snapshot import Slot


class ToolTries:
    """The tries of one tool call in one attempt. Create it at the start of the first.

    Args:
        root: The shared object.
        in_doubt: The slots that may hold this call's changes from earlier attempts.
    """

    def __init__(self, root: object, in_doubt: Iterable[Slot]) -> None:
        self.root = root
        self.first = snapshot.snapshot(root)
        """The object before the first try."""
        self._before = self.first
        self._in_doubt = list(in_doubt)
        self._left_behind: list[Slot] = []
        """The slots that have changed during the tries that failed."""
        self._is_running = True

    def note_failure(self) -> None:
        """End a try that has raised or was cancelled."""
        self._left_behind += self._changed_in_try()
        self._is_running = False

    def try_again(self, *, was_alone: bool) -> None:
        """Begin another try. `was_alone` says that no other tool has run since the first began."""
        if was_alone:
            snapshot.restore(self.first, self._left_behind)
            self._left_behind = []
        self._before = snapshot.snapshot(self.root, like=self.first)
        self._is_running = True

    def may_have_changed(self, slots: Collection[Slot]) -> bool:
        """Return whether one of these slots may hold a change that this call has made."""
        if self._is_running:
            return bool(slots)
        return _find_overlap(slots, self._left_behind) is not None

    def find_repeat(self, recorded: Collection[Slot]) -> Slot | None:
        """Return a slot in doubt that the current try has changed, or None. Only the `recorded` slots count."""
        in_doubt = [*self._in_doubt, *self._left_behind]
        if not in_doubt:
            return None
        changed = [slot for slot in self._changed_in_try() if _find_overlap([slot], recorded) is not None]
        return _find_overlap(changed, in_doubt)

    def _changed_in_try(self) -> list[Slot]:
        return list(snapshot.changed_slots(self._before, snapshot.snapshot(self.root, like=self._before)))


def _find_overlap(slots: Iterable[Slot], others: Collection[Slot]) -> Slot | None:
    """Return the first of `slots` that is one of `others`, lies inside one, or contains one."""
    for slot in slots:
        if any(slot[: len(other)] == other[: len(slot)] for other in others):
            return slot
    return None
