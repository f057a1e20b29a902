"""Names, limits and validation for connections, which are a user's OAuth grants for outside services. Pure.

The SDK, the gateway and the worker that stores the user's data share them. A *link* is the authorization URL that a
turn asks its user to open.
"""

from __future__ import annotations

import re
import secrets
from collections.abc import Iterable

from coordinator.api.v1.connection_pb2 import OAuthGrant
from coordinator.apps.common.normalization import split_url
from coordinator.common.model.errors import InvalidRequest

STATE_TTL_S = 600
"""Seconds after an authorization link's creation in which the OAuth redirect with its `state` is accepted."""
LINK_TTL_S = 900
"""Seconds for which an authorization link is stored, and for which the turn that sent it waits for the user.

This exceeds `STATE_TTL_S` by five minutes, so that the user has time to type the confirmation code.
"""
ROW_BYTES_MAX = 128 << 10
POOL = "connections"
TASK_PREFIX = "connections."

_UNREPORTED_SCOPES = frozenset({"offline_access", "openid"})
"""OAuth scopes that never count as missing, because many services grant them without listing them as granted."""


def check_name(name: str) -> str:
    """Validate a connection's name and return it unchanged. Raises InvalidRequest."""
    if not isinstance(name, str) or not re.fullmatch(r"[a-z][a-z0-9_]{0,31}", name):
        raise InvalidRequest(f"invalid connection name {name!r:.60}; use up to 32 lower-case letters, digits and _")
    return name


def task_name(name: str) -> str:
    """Return the name of the built-in task that obtains and refreshes the OAuth tokens of the connection `name`."""
    return TASK_PREFIX + name


def callback_path(name: str) -> str:
    """Return the path of the OAuth redirect URI for the connection `name`.

    Each connection has its own path, so that one service cannot pose as another.
    """
    return f"/connections/{name}/callback"


def signal_name(link_id: str) -> str:
    """Return the name of the signal that a turn waits for after it has sent its user an authorization link."""
    return f"connect-{link_id}"


def new_state(turn: str) -> str:
    """Return a new OAuth `state` parameter: the turn's task id, a dot and a random secret.

    The task id lets any gateway find the worker that stores the turn, and does not reveal the user's id.
    """
    return f"{turn}.{secrets.token_urlsafe(16)}"


def turn_of_state(state: str) -> str:
    """Return the turn's task id from an OAuth `state` parameter, without verifying the parameter."""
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
