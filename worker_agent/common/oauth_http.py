"""Send a prepared request to an authorization server. Workers use this too, so it needs no OAuth library."""

from __future__ import annotations

from typing import NamedTuple

import aiohttp

from coordinator.api.v1.connection_pb2 import OAuthGrant, OAuthRequest
from coordinator.apps.connections.model import is_secure_url
from worker_agent.errors import Outage

REVOCATION_TIMEOUT_S = 4.0
"""An operator's call waits for it, and has a time limit of its own."""
REPLY_BYTES_MAX = 64 << 10
_HEADERS = {"Accept": "application/json", "Content-Type": "application/x-www-form-urlencoded"}


class Reply(NamedTuple):
    """An HTTP response."""

    status: int
    body: bytes


async def post(request: OAuthRequest, timeout_s: float) -> Reply:
    """Send a request once. A redirect is not followed, because the request has secrets. Raises Outage."""
    timeout = aiohttp.ClientTimeout(total=timeout_s)
    headers = _HEADERS | dict(request.headers)
    try:
        async with (
            aiohttp.ClientSession(timeout=timeout, trust_env=True) as session,
            session.post(request.url, data=request.body, headers=headers, allow_redirects=False) as response,
        ):
            body = b""
            async for chunk in response.content.iter_any():
                body += chunk
                if len(body) > REPLY_BYTES_MAX:
                    raise Outage(f"the reply of {request.url} exceeds {REPLY_BYTES_MAX} bytes")
            return Reply(response.status, body)
    except (aiohttp.ClientError, TimeoutError, ValueError) as error:
        # The error's own text may quote the request's headers.
        raise Outage(f"{request.url} did not answer ({type(error).__name__})") from None


async def revoke(grant: OAuthGrant) -> str:
    """Revoke a grant, if its service offers that. Return "", or why it has failed."""
    request = grant.revocation
    if not is_secure_url(request.url):
        return ""
    try:
        reply = await post(request, REVOCATION_TIMEOUT_S)
    except Outage as error:
        return str(error)
    is_already_revoked = reply.status == 400 and b"invalid_token" in reply.body  # RFC 7009 says 200, but Google not.
    if reply.status < 300 or is_already_revoked:
        return ""
    return f"{request.url} answered with status {reply.status}"
