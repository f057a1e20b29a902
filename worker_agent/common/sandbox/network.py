"""Open the connections that a sandbox or a browser asks for, if the policy permits them.

Invariant: a name is parsed once and resolved once, and the connection goes to an address that was checked. A second DNS
answer or an unusual spelling therefore changes nothing.
"""

from __future__ import annotations

import asyncio
import logging
import socket
import urllib.request
from concurrent.futures import Executor
from typing import Literal

import psutil
from cachetools import TTLCache

from coordinator.common.model.hosts import Address, Destination, parse_address
from worker_agent.common.sandbox.policy import EgressPolicy, is_public
from worker_agent.common.sandbox.upstream import Streams, find_upstream_proxy, open_tunnel

CONNECT_TIMEOUT_S = 10.0
"""Timeout of a connection attempt to one of a host's IP addresses."""
LOG_WINDOW_S = 60.0
LOGGED_REFUSALS_MAX = 20
"""Maximum refused connections logged per LOG_WINDOW_S. A repeated refusal is logged once."""

_log = logging.getLogger(__name__)


class HostRefused(Exception):
    """The policy does not permit a connection."""


class Network:
    """Opens outbound connections for one sandbox, or the browsers of one pool, subject to an egress policy."""

    def __init__(self, section: Literal["sandbox", "browser"], policy: EgressPolicy, *, is_probe: bool = False) -> None:
        """Read the upstream proxy from the environment. Raises ConfigError. A probe's refusals are not logged."""
        self._section = section
        self._policy = policy
        self._is_probe = is_probe
        self._upstream = None if is_probe else find_upstream_proxy()
        self._logged: TTLCache[str, bool] = TTLCache(LOGGED_REFUSALS_MAX, LOG_WINDOW_S)

    def refusal(self, message: str) -> HostRefused:
        """Log a refusal, unless there have been too many, and return its exception."""
        if not self._is_probe and message not in self._logged and len(self._logged) < LOGGED_REFUSALS_MAX:
            self._logged[message] = True
            is_last = len(self._logged) == LOGGED_REFUSALS_MAX
            _log.warning("%s%s", message, " (further refusals may be omitted for a minute)" if is_last else "")
        return HostRefused(message)

    async def connect(self, host: str, port: int, resolver: Executor) -> Streams:
        """Connect to a host name or an address, as a client has sent it. Raises HostRefused or OSError."""
        refused = f"the {self._section} may not reach {host!r:.260} on port {port}"
        try:
            destination = Destination.parse(host, port)
        except ValueError:
            raise self.refusal(f"{refused}: it is neither a host name nor an address in the usual form") from None
        name = str(destination.host)
        if self._policy.is_blocked(destination):  # Most pages cause this, so it is not logged.
            raise HostRefused(f"the browser may not reach {name!r}: it is in browser.blocked_hosts")
        if not self._policy.is_listed(destination):
            raise self.refusal(f"{refused}: it is not among the hosts of this ctx.workspace block")
        addresses, own = await asyncio.get_running_loop().run_in_executor(resolver, _resolve, name)
        failure: OSError | None = None
        for address in self._policy.permitted(destination, addresses, own):
            try:
                async with asyncio.timeout(CONNECT_TIMEOUT_S):
                    if self._upstream and is_public(address, own) and not urllib.request.proxy_bypass(name):
                        return await open_tunnel(self._upstream, address, port)
                    return await asyncio.open_connection(str(address), port)
            except OSError as error:
                failure = error
        if failure:
            raise failure
        # The message omits the address, because it may be passed on to whoever chose the URL.
        raise self.refusal(
            f"{refused}: its address is private or local; to allow it, add it to {self._section}.allowed_hosts"
        )


async def is_permitted(policy: EgressPolicy, destination: Destination) -> bool:
    """Return whether a policy permits all addresses of a host, for a client that connects itself. Raises OSError."""
    addresses, own = await asyncio.to_thread(_resolve, str(destination.host))
    return policy.permitted(destination, addresses, own) == addresses


def _resolve(name: str) -> tuple[list[Address], list[Address]]:
    """Return a host's addresses and this machine's. Blocks. Raises OSError."""
    # Browsers treat all of .localhost as loopback (RFC 6761), but not every resolver does.
    query = "localhost" if name.endswith(".localhost") else name
    found = socket.getaddrinfo(query.encode(), None, type=socket.SOCK_STREAM)
    own = [
        parse_address(each.address)
        for interface in psutil.net_if_addrs().values()
        for each in interface
        if each.family in (socket.AF_INET, socket.AF_INET6)
    ]
    addresses = [parse_address(str(socket_address[0])) for *_, socket_address in found]
    return addresses, own
