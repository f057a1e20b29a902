"""Encode the arguments of a task. No I/O."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from coordinator.fleet.tasks.losses import report_losses
from coordinator.fleet.tasks.payloads import to_json
from coordinator.fleet.tasks.unset_fields import add_to_arguments, find_unset


def arguments_to_json(arguments: Mapping[str, Any], *, is_strict: bool = True) -> str:
    """Return a task's arguments as JSON text, with a list of their models' unset fields. Raises ValueError.

    Args:
        is_strict: False for a task from before cluster version 3. Its journal has digests of its children's arguments,
            whose lists left out sets, deques and dictionaries.
    """
    text = to_json(arguments)
    report_losses(arguments, of_hidden_values=True)
    unset = find_unset(arguments, by_name=True, is_strict=is_strict)  # Workers of every version read this form.
    return add_to_arguments(text, unset)
