"""Find a tool's changes to the attributes that snapshot.py leaves out.

They may be an agent's data or a client's inner state, and only the author can tell. So the check is limited to the
app's own classes, and to `AppTester` and `clusterctl dev`.
"""

from __future__ import annotations

import sys
from typing import Any

from worker_agent.integrations.common import snapshot
from worker_agent.runtime.app_code import AppCode, handler_package


class UnrecordedData:
    """A copy of the data in the tools' shared object that a replay would not restore."""

    def __init__(self, recorded: snapshot.Snapshot) -> None:
        self._recorded = recorded
        self._before = _copy_unrecorded(recorded)

    def find_change(self) -> str:
        """Return the dotted path of an attribute that has changed since, or ""."""
        for path, after in _copy_unrecorded(self._recorded).items():
            earlier = self._before.get(path, {})
            if earlier is None or after is None:
                continue  # It holds a resource, which a client may open or close at any time.
            if snapshot.changed_slots(earlier, after):
                return ".".join(map(str, path))
        return ""


def _copy_unrecorded(recorded: snapshot.Snapshot) -> dict[tuple[Any, ...], snapshot.Snapshot | None]:
    """Return a snapshot of each such attribute as it is now, by its path, or None for one that holds a resource."""
    app_code = AppCode(handler_package.get())
    copies: dict[tuple[Any, ...], snapshot.Snapshot | None] = {}
    for path, owner, value in snapshot.left_out(recorded):
        file = getattr(sys.modules.get(type(owner).__module__), "__file__", None)
        if file and app_code.includes(file):
            copies[path] = _copy(value) if snapshot.holds_only_data(value) else None
    return copies


def _copy(value: object) -> snapshot.Snapshot:
    """Return a snapshot in which the value is not the root, so that a semaphore's private count is still left out."""
    parts = snapshot.snapshot([value])
    del parts[()]  # That list is a new one each time.
    return parts
