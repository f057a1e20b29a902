"""Select the gateways that should receive traffic."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass

from coordinator.api.v1.catalog_pb2 import AppInstance, Catalog
from coordinator.common.config.addresses import check_address
from coordinator.common.model.formatting import format_names
from coordinator.common.model.options import check_id

PROXY_KEY_PREFIX = "edge-"
"""Begins an Idempotency-Key that a proxy has added, so that a gateway can tell it from a client's own."""
BUSY_HEADER = "X-Too-Busy"
"""Marks a TooBusy response, so that a proxy can tell it from those for a quota or a full queue."""
ANONYMOUS_HEADER = "X-Anonymous"
"""Marks the response to a request that has not authenticated, so that a proxy can limit those."""
USER_HEADER = "X-User-Number"
"""Has a number over 1 that stands for the user of a user token, so that a proxy can limit that user's requests."""
INSTANCE_HEADER = "X-Instance-Id"
"""Names the gateway. Only its answers to malformed requests lack it, and they lack `ANONYMOUS_HEADER` too."""
WATCHED_HEADER = "X-Watched-Since"
"""Asks a gateway for heartbeats until it responds. The value is when the proxy had the whole request, in Unix ms."""
CRITICAL_HEADER = "X-Critical"
"""With the value "true", it asks a proxy for a critical entrance. It does not set the class of a task."""
CRITICAL_PATHS = ("/channels/phone", "/channels/phone/relay")
"""The phone channel's webhook and WebSocket. They start only P0 tasks, and Twilio cannot send the header."""
SILENCE_S_MAX = 4.0
"""How long a gateway may send nothing for a watched request, before the proxy takes it for frozen."""

UNIT_WEIGHT = 5
"""The proxy weight of a worker with weight 1."""
WEIGHT_MAX = 256
"""The highest backend weight in a generated proxy configuration, which is HAProxy's limit."""


@dataclass(frozen=True)
class Backend:
    """A gateway address to which the proxy forwards requests, with its load balancing weight."""

    id: str
    address: str
    weight: int
    uses_tls: bool = False


@dataclass(frozen=True)
class Edge:
    """The input of a proxy configuration. Paths refer to the proxy's machine."""

    backends: tuple[Backend, ...] = ()
    entrances: tuple[Backend, ...] = ()
    """The critical entrances of those gateways that have one."""
    listen: str = "0.0.0.0:80"
    certificate: str = ""
    """A PEM file with the public certificate chain and its key; empty for plain HTTP."""
    ca_file: str = ""
    """The CA that signed the gateways' certificates."""
    server_name: str = ""
    """The DNS name that the proxy verifies in every gateway's certificate."""
    trusted_proxies: tuple[str, ...] = ()
    """The networks of the load balancers or CDNs in front, in CIDR notation."""

    @property
    def backends_use_tls(self) -> bool:
        """Whether the proxy must connect to the gateways with TLS."""
        return any(backend.uses_tls for backend in self.backends)


def select_backends(catalog: Catalog) -> tuple[Backend, ...]:
    """Return the gateways that should get traffic, sorted by id."""
    return _group(_select_instances(catalog), lambda instance: instance.gateway_address)


def select_entrances(catalog: Catalog) -> tuple[Backend, ...]:
    """Return the critical entrances of those gateways, sorted by id."""
    instances = [each for each in _select_instances(catalog) if _is_plain_address(each.critical_address)]
    return _group(instances, lambda instance: instance.critical_address)


def _select_instances(catalog: Catalog) -> list[AppInstance]:
    """Return the instances with a gateway that are alive and not draining.

    If any gateway has TLS, even one that is down, those without are left out. Neither a failure nor a scale-out may
    make a proxy send tokens unencrypted.

    A proxy sends any request to any gateway. So those that would refuse the app's webhooks are left out too, unless
    there is no other.
    """
    uses_tls = bool(_tls_gateways(catalog))
    usable = [instance for instance in _serving(catalog) if instance.gateway_tls == uses_tls]
    return [instance for instance in usable if not instance.refuses_webhooks] or usable


def _group(instances: list[AppInstance], address_of: Callable[[AppInstance], str]) -> tuple[Backend, ...]:
    """Return a backend for each address. The workers of one machine share a port, which gets the weight of all."""
    uses_tls = any(instance.gateway_tls for instance in instances)
    ids: dict[str, str] = {}
    weights: defaultdict[str, float] = defaultdict(float)
    for instance in instances:
        ids.setdefault(address_of(instance), instance.id)
        weights[address_of(instance)] += instance.weight
    scale = min([UNIT_WEIGHT, *(WEIGHT_MAX / weight for weight in weights.values() if weight)])
    return tuple(
        Backend(ids[address], address, max(1, round(weight * scale)), uses_tls) for address, weight in weights.items()
    )


def describe_left_out(catalog: Catalog) -> str:
    """Name the gateways that get no traffic because they lack TLS. Return "" if there are none."""
    with_tls = _tls_gateways(catalog)
    without_tls = [instance.id for instance in _serving(catalog) if not instance.gateway_tls]
    if not with_tls or not without_tls:
        return ""
    return (
        f"left out {format_names(without_tls)}: gateway_tls is off there, but on for {format_names(with_tls)}; "
        "give all workers the same setting, and remove any that are gone with `clusterctl nodes remove`"
    )


def _tls_gateways(catalog: Catalog) -> list[str]:
    return sorted(each.id for each in catalog.instances.values() if each.gateway_address and each.gateway_tls)


def _serving(catalog: Catalog) -> list[AppInstance]:
    return [
        instance
        for _, instance in sorted(catalog.instances.items())
        if instance.is_alive and not instance.is_draining
        # Workers supply these strings, and the proxy may read them as root.
        if not check_id(instance.id) and _is_plain_address(instance.gateway_address)
    ]


def _is_plain_address(address: str) -> bool:
    return not check_address(address) and "%" not in address  # An IPv6 zone can be any text.
