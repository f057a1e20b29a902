"""Encode the arguments of a task. No I/O."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from coordinator.fleet.tasks.losses import report_losses
from coordinator.fleet.tasks.payloads import to_json
from coordinator.fleet.tasks.unset_fields import add_to_arguments, find_unset


def arguments_to_json(arguments: Mapping[str, Any]) -> str:
    """Return a task's arguments as JSON text, with a list of their models' unset fields. Raises ValueError."""
    text = to_json(arguments)
    report_losses(arguments, of_hidden_values=True)
    return add_to_arguments(text, find_unset(arguments))
