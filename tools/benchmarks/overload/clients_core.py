"""Decide when a scenario asks too much of the core that the clients, the model and the proxy share. Pure."""

from __future__ import annotations

from collections.abc import Mapping

BUSY_SHARE_MAX = 0.85
"""Beyond this, the clients' own queues would be measured as the server's delays."""
LOWER_MULTIPLES = (7, 5, 3, 2)
"""A full core does not show how much more was asked of it, so each is tried in turn. The last is still an overload."""


def busy_share(cores: Mapping[str, float], *, available: float) -> float:
    """Return how busy the core was, given what each kind of process used, and the share of it that was to be had."""
    return (cores.get("harness", 0) + cores.get("proxy", 0)) / available


def lower_multiple(multiple: float, *, busy: float) -> float | None:
    """Return the multiple at which to run a scenario again, or None to keep its results."""
    if busy <= BUSY_SHARE_MAX:
        return None
    return next((each for each in LOWER_MULTIPLES if each < multiple), None)
