"""Keep an MCP server from directing the app's requests into the private network.

One look-up is enough, although a later one could give another address. A stranger controls only the names of their own
domain, and no private server has a TLS certificate for those.
"""

from __future__ import annotations

import urllib.request
from collections.abc import Sequence

from coordinator.apps.common.normalization import split_url
from coordinator.apps.connections.model import is_secure_url
from coordinator.common.model.hosts import Destination
from worker_agent.common.sandbox.network import is_permitted
from worker_agent.common.sandbox.policy import EgressPolicy
from worker_agent.errors import Outage, PermanentError


class Endpoints:
    """Permits the declared server's own host and port, public addresses, and `allowed_hosts`."""

    def __init__(self, mcp_url: str, allowed_hosts: Sequence[str]) -> None:
        self._mcp_url = mcp_url
        self._declared = _destination_of(mcp_url)
        self._policy = EgressPolicy(allowed_hosts)

    async def check(self, url: str) -> None:
        """Raise PermanentError unless a request may go to a URL that the server has named, or else Outage."""
        named = f"MCP server {self._mcp_url} names the URL {url[:200]}"
        if not is_secure_url(url):
            raise PermanentError(f"{named}, which does not use TLS")
        try:
            destination = _destination_of(url)
        except ValueError:
            raise PermanentError(f"{named}, whose host or port is invalid") from None
        if destination == self._declared:
            return
        try:
            is_allowed = await is_permitted(self._policy, destination)
        except OSError:
            if urllib.request.getproxies().keys() & {"https", "all"}:  # Only the proxy can resolve public names.
                return
            raise Outage(f"{named}, whose host cannot be resolved") from None
        if not is_allowed:
            raise PermanentError(f"{named}, which is private or local; to allow it, list its host in `allowed_hosts`")


def _destination_of(url: str) -> Destination:
    parts = split_url(url)
    host = (parts.hostname or "").encode("idna").decode()
    default_port = 443 if parts.scheme == "https" else 80
    return Destination.parse(host, parts.port or default_port)
