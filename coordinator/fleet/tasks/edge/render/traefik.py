"""Render Traefik's configuration."""

from __future__ import annotations

from typing import Any

import yaml

from coordinator.fleet.tasks.edge.model import WATCHED_HEADER, Edge
from coordinator.fleet.tasks.edge.render.common import IDLE_CONNECTIONS, NOTICE, scheme


def render_traefik(edge: Edge) -> str:
    """Render a dynamic configuration for Traefik 3's file provider."""
    router: dict[str, Any] = {
        "entryPoints": ["agents"],
        "rule": "PathPrefix(`/`)",
        "middlewares": ["agents-headers", "agents-retry"],
        "service": "agents",
    }

    def balancer(**options: object) -> dict[str, object]:
        servers = [{"url": f"{scheme(edge)}://{each.address}", "weight": each.weight} for each in edge.backends]
        return {"loadBalancer": {"servers": servers, "serversTransport": "agents", **options}}

    services = {
        # Busy is not down: while all gateways fail their checks, use them all.
        "agents": {"failover": {"service": "agents-healthy", "fallback": "agents-unchecked"}},
        "agents-healthy": balancer(healthCheck={"path": "/health", "interval": "1s", "timeout": "5s"}),
        "agents-unchecked": balancer(),
    }
    transport: dict[str, Any] = {
        "forwardingTimeouts": {"dialTimeout": "5s", "responseHeaderTimeout": "60s"},
        "maxIdleConnsPerHost": IDLE_CONNECTIONS,
    }
    if edge.backends_use_tls:
        transport |= {"rootCAs": [edge.ca_file], "serverName": edge.server_name}
    document: dict[str, Any] = {
        "http": {
            "routers": {"agents": router},
            "middlewares": {
                "agents-headers": {"headers": {"customRequestHeaders": {WATCHED_HEADER: ""}}},
                "agents-retry": {"retry": {"attempts": 4}},
            },
            "services": services,
            "serversTransports": {"agents": transport},
        }
    }
    if edge.certificate:
        router["tls"] = {}
        certificate = {"certFile": edge.certificate, "keyFile": edge.certificate}
        document["tls"] = {"stores": {"default": {"defaultCertificate": certificate}}}
    command = f"traefik --entrypoints.agents.address={edge.listen} --providers.file.filename=FILE.yml"
    return f"# {NOTICE} Run:\n# {command}\n{yaml.safe_dump(document, sort_keys=False)}"
