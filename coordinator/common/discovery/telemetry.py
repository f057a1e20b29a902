"""Show the state of a daemon's Consul connection in `/health` and `/metrics`.

Both are unauthenticated, so Consul's own error, which can name the token, only goes to the log.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from prometheus_client.core import GaugeMetricFamily
from prometheus_client.registry import Collector

from coordinator.common.discovery.interface import ConsulState, Discovery

TOKEN_REJECTED = "Consul rejected the ACL token; check CONSUL_HTTP_TOKEN or discovery.consul.token, and its policy"


def with_consul_state(document: Mapping[str, Any], state: ConsulState | None) -> dict[str, Any]:
    """Return a copy of a `/health` response body with the state of the Consul connection added.

    A rejected ACL token only turns "healthy" into "degraded", because the daemon keeps serving without Consul.
    """
    result = dict(document)
    if state is not None:
        result["services"] = {**document["services"], "consul": state}
    if state == "token rejected":
        result["status"] = "degraded" if document["status"] == "healthy" else document["status"]
        result["reasons"] = [*document.get("reasons", ()), TOKEN_REJECTED]
    return result


class ConsulCollector(Collector):
    """Exports the state of the Consul connection as Prometheus gauges, or nothing with embedded discovery."""

    def __init__(self, discovery: Discovery) -> None:
        self._discovery = discovery

    def collect(self) -> Iterator[GaugeMetricFamily]:
        if (state := self._discovery.consul_state) is not None:
            yield GaugeMetricFamily("coordinator_consul_up", "1 while Consul accepts requests.", state == "connected")
            yield GaugeMetricFamily(
                "coordinator_consul_token_rejected", "1 while Consul rejects the ACL token.", state == "token rejected"
            )
