"""Refuse the writes that an erasure has made obsolete. Pure.

A user who was never erased has no generation row, and is in generation 0. A write that replaces the row belongs to the
erasure itself (worker_agent/tasks/users/rows.py), and is applied as it is.
"""

from __future__ import annotations

from coordinator.api.v1.state_pb2 import WriteRequest
from coordinator.api.v1.user_pb2 import UserGeneration
from coordinator.common.model.errors import CoordinatorError, Overloaded, UserErased
from coordinator.common.model.keys import GENERATION_KEY
from worker_agent.cluster.storage.interface import Reader


def is_erasure(request: WriteRequest) -> bool:
    """Return whether a write is a step of an erasure."""
    return bool(request.mutations) and request.mutations[0].key == GENERATION_KEY


def read_generation(reader: Reader, user: str) -> UserGeneration | None:
    """Return the row that tracks a user's erasures, or None if the user was never erased."""
    found = reader.get(user, [GENERATION_KEY])
    return UserGeneration.FromString(found[0].value) if found else None


def refusal(request: WriteRequest, reader: Reader) -> CoordinatorError | None:
    """Return the error for a write that predates its user's erasure or arrives during one; otherwise None."""
    if (generation := read_generation(reader, request.user)) is None:
        return None
    if request.HasField("generation") and request.generation < generation.number:
        return UserErased.of(request.user)
    return being_erased(request.user) if generation.is_erasing else None


def being_erased(user: str) -> Overloaded:
    """Return the error for a request that must wait for the end of an erasure."""
    message = f"user {user[:100]!r} is being erased or replaced; if this lasts, see `clusterctl users show`"
    return Overloaded(message, retry_after_s=0.2)
