"""Choose between HTTP and HTTPS for a worker that joins, if the masters' configuration does not."""

from __future__ import annotations

from coordinator.common.config.addresses import is_loopback
from coordinator.core.machine.state import State
from coordinator.fleet.tasks.catalog import INSTANCES

EXPLICIT_TLS_VERSION = 3
"""From this cluster version on, a gateway serves plain HTTP to the network only because its operator has said so."""


def tls_of_joining_worker(state: State, *, is_on_network: bool) -> bool | None:
    """Return the `gateway_tls` that the other gateways have, since a proxy uses only those with one scheme.

    The first gateway on a network gets TLS. None leaves the choice to the operator.
    """
    if state.cluster_version < EXPLICIT_TLS_VERSION or not is_on_network:
        return None
    gateways = [each for each in INSTANCES.of(state).values() if each.gateway_address]
    if not gateways or any(each.gateway_tls for each in gateways):
        return True
    if all(is_loopback(each.gateway_address) for each in gateways):
        return None
    return False
