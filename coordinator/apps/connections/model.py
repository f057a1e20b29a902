"""The names, limits and rules of connections that the SDK, the gateway and the owner share. Pure."""

from __future__ import annotations

import re
import secrets
from collections.abc import Iterable

from coordinator.api.v1.connection_pb2 import OAuthGrant
from coordinator.common.model.errors import InvalidRequest
from coordinator.common.model.normalization import split_url

STATE_TTL_S = 600
"""How long after its creation a link can bring a browser back."""
LINK_TTL_S = 900
"""How long a link is stored, and its turn waits. It leaves five more minutes to type the code."""
ROW_BYTES_MAX = 128 << 10
POOL = "connections"
TASK_PREFIX = "connections."

_UNREPORTED_SCOPES = frozenset({"offline_access", "openid"})
"""Services honour these, but many do not list them among the granted ones."""


def check_name(name: str) -> str:
    """Return a connection's name. Raises InvalidRequest."""
    if not isinstance(name, str) or not re.fullmatch(r"[a-z][a-z0-9_]{0,31}", name):
        raise InvalidRequest(f"invalid connection name {name!r:.60}; use up to 32 lower-case letters, digits and _")
    return name


def task_name(name: str) -> str:
    """Return the name of the task that talks to a connection's service."""
    return TASK_PREFIX + name


def callback_path(name: str) -> str:
    """Return where a service sends the browser back. Each has its own path, so none can pose as another."""
    return f"/connections/{name}/callback"


def signal_name(link_id: str) -> str:
    """Return the signal that a link's turn waits for."""
    return f"connect-{link_id}"


def new_state(turn: str) -> str:
    """Return a `state` parameter. The turn's id leads any gateway to the owner, and does not reveal the user's id."""
    return f"{turn}.{secrets.token_urlsafe(16)}"


def turn_of_state(state: str) -> str:
    """Return the id of the turn that a `state` parameter claims to belong to."""
    return state.partition(".")[0]


def missing_scopes(required: Iterable[str], grant: OAuthGrant) -> list[str]:
    """Return the required scopes that a user has not granted."""
    return sorted(set(required) - set(grant.info.scopes) - _UNREPORTED_SCOPES)


def is_secure_url(url: str) -> bool:
    """Return whether tokens may be sent to a URL: it uses TLS, or stays on this machine."""
    try:
        parts = split_url(url)
    except ValueError:
        return False
    if parts.scheme == "http":
        return parts.hostname in ("localhost", "127.0.0.1", "::1")
    return parts.scheme == "https" and bool(parts.hostname)
