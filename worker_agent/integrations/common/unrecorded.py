"""Find a tool's changes to the attributes that snapshot.py leaves out.

They may be an agent's data or a client's inner state, and only the author can tell. So the check is limited to the
app's own classes, and any such change fails the task at once.

A task from before cluster version 3 is only checked for public attributes, and fails only in the replay that lacks one.
"""

from __future__ import annotations

import sys
from typing import Any

from worker_agent.integrations.common import snapshot
from worker_agent.runtime.app_code import AppCode, handler_package


class UnrecordedData:
    """A copy of the data in the tools' shared object that a replay would not restore."""

    def __init__(self, recorded: snapshot.Snapshot, *, includes_private: bool = True) -> None:
        self._recorded = recorded
        self._includes_private = includes_private
        self._before = self._copy_attributes()

    def find_change(self) -> str:
        """Return the dotted path of an unrecorded attribute that has changed since this copy was made, or ""."""
        for path, after in self._copy_attributes().items():
            earlier = self._before.get(path, {})
            if earlier is None or after is None:
                continue  # It holds a resource, which a client may open or close at any time.
            if snapshot.changed_slots(earlier, after):
                return ".".join(map(str, path))
        return ""

    def _copy_attributes(self) -> dict[tuple[Any, ...], snapshot.Snapshot | None]:
        """Return a snapshot of each unrecorded attribute by its path, or None for one that holds a resource."""
        copies: dict[tuple[Any, ...], snapshot.Snapshot | None] = {}
        for path, owner, value in snapshot.left_out(self._recorded):
            if path[-1].startswith("_") and not self._includes_private:
                continue
            file = getattr(sys.modules.get(type(owner).__module__), "__file__", None)
            if file and AppCode(handler_package.get()).includes(file):
                copies[path] = _copy(value) if snapshot.holds_only_data(value) else None
        return copies


def _copy(value: object) -> snapshot.Snapshot:
    """Return a snapshot in which the value is not the root, so that a semaphore's private count is still left out."""
    parts = snapshot.snapshot([value])
    del parts[()]  # That list is a new one each time.
    return parts
