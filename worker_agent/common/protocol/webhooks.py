"""What a handler process tells the gateway about a webhook's request."""

from __future__ import annotations

from dataclasses import dataclass

BODY_BYTES_MAX = 256 << 10
"""Bodies are read before the sender is known, and a port has up to 512 such connections: 128 MiB in all."""


@dataclass(frozen=True)
class Routed:
    """A `Submit` in the form that crosses to the worker."""

    name: str
    arguments: str
    user: str
    priority: str
    idempotency_key: str
    remember_s: float
    wait_s: float


@dataclass(frozen=True)
class AdmittedCall:
    """A call whose caller has proved who they are."""

    user: str
    task: str
    """The task that takes the turns."""
    after: int
    """The events of the user's thread after this position are spoken."""
    greeting: str
    """What to say first. May be empty."""
    ticket_ms: int = 0
    """When its ticket was issued, in Unix milliseconds."""


@dataclass(frozen=True)
class Reply:
    """An HTTP response."""

    body: str = ""
    content_type: str = "text/plain"
    """Without a charset, which is always UTF-8."""
    status: int = 200


NO_CONTENT = Reply(status=204)
