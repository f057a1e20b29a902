"""What a handler process tells the gateway about a webhook's request."""

from __future__ import annotations

from dataclasses import dataclass, field

BODY_BYTES_MAX = 256 << 10
"""The largest body of a webhook request.

Bodies are read before the sender is authenticated, and a port has up to 512 such connections: 128 MiB in all.
"""


@dataclass(frozen=True)
class Routed:
    """The task to submit for a webhook request: the app's `Submit`, in the form that is sent to the worker."""

    name: str
    arguments: str
    user: str
    priority: str
    idempotency_key: str
    remember_s: float
    wait_s: float


@dataclass(frozen=True)
class AdmittedCall:
    """A voice call whose caller has been authenticated."""

    user: str
    task: str
    """The name of the task that answers each of the caller's messages."""
    after: int
    """The position in the user's thread after which events are spoken to the caller."""
    greeting: str
    """What to say first. May be empty."""
    ticket_ms: int = 0
    """When the ticket that authenticated the call was issued, in Unix milliseconds."""


@dataclass(frozen=True)
class Reply:
    """An HTTP response."""

    body: str = ""
    content_type: str = "text/plain"
    """The body's media type, without a charset parameter. The charset is always UTF-8."""
    status: int = 200
    headers: dict[str, str] = field(default_factory=dict)
    """Further headers, other than those that describe the body."""


NO_CONTENT = Reply(status=204)
