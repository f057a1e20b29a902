"""Give a regenerated turn the arguments of the turn that it replaces. Pure.

A message's event has only their names, because the values can be large. Those come from the earlier turn's record.
Once that has expired, the names show that the handler's defaults would be wrong.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Sequence

from coordinator.api.v1.catalog_pb2 import Catalog
from coordinator.common.model.errors import InvalidArguments
from coordinator.fleet.tasks.model import find_definition
from coordinator.fleet.tasks.payloads import plain_to_json
from coordinator.fleet.tasks.unset_fields import UNSET_FIELDS

NAMES_VERSION_MIN = 3
"""The first cluster version at which a message's event has `argument_names`."""
_NEVER_REPEATED = ("message", "messages", "front_end")
"""The thread has the first two. The last describes the page that sent the request, which may be closed by now."""


def repeatable_names(catalog: Catalog, task: str, names: Collection[str]) -> list[str]:
    """Return those of `names` that the task takes, and that a regeneration must pass again."""
    if not names:
        return []
    parameters = json.loads(find_definition(catalog, task).arguments_schema or "{}").get("properties", {})
    return [name for name in parameters if name in names and name not in _NEVER_REPEATED]


def add_earlier_arguments(encoded: str, earlier: str, names: Sequence[str]) -> str:
    """Return a turn's JSON arguments, with some of those of the turn that it replaces.

    Args:
        earlier: That turn's JSON arguments, or "" if they are gone.

    Raises:
        InvalidArguments: `earlier` lacks one of `names`.
    """
    arguments = json.loads(encoded)
    earlier_arguments = json.loads(earlier or "{}")
    lost = [name for name in names if name not in earlier_arguments]
    if lost:
        raise InvalidArguments(
            f"cannot regenerate this message, because its turn's arguments ({', '.join(lost)}) are no longer stored; "
            "pass them again, or send a new message"
        )
    unset = _unset_fields(arguments)
    earlier_unset = _unset_fields(earlier_arguments)
    for name in names:
        arguments[name] = earlier_arguments[name]
        if name in earlier_unset:
            unset[name] = earlier_unset[name]
    if unset:
        arguments[UNSET_FIELDS] = unset
    return plain_to_json(arguments)


def _unset_fields(arguments: dict[str, object]) -> dict[str, object]:
    unset = arguments.get(UNSET_FIELDS)
    return unset if isinstance(unset, dict) else {}  # A caller can send anything.
