"""Describe residents for the command line and the dashboard. Pure."""

from __future__ import annotations

from coordinator.api import records
from coordinator.common.console.formatting import NOTHING, size


def describe_size(stored: records.ResidentSize) -> str:
    """Return the size of a resident's files with its limit, and also their number if that is the nearer limit."""
    if not (stored.bytes_max and stored.files_max):
        return NOTHING
    text = f"{size(stored.bytes)} of {size(stored.bytes_max)}"
    files_share = stored.files / stored.files_max
    if files_share > max(0.5, stored.bytes / stored.bytes_max):
        text += f", {stored.files:,} of {stored.files_max:,} files"
    return text
