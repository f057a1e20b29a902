"""Render Traefik's configuration."""

from __future__ import annotations

from typing import Any

import yaml

from coordinator.fleet.tasks.edge.model import CRITICAL_HEADER, CRITICAL_PATHS, WATCHED_HEADER, Backend, Edge
from coordinator.fleet.tasks.edge.render.common import ENTRANCE_CONNECT_S, IDLE_CONNECTIONS, NOTICE, scheme

UPLOAD_OPTION = "--entrypoints.agents.transport.respondingTimeouts.readTimeout=1h"
"""Traefik's default ends an upload after 60 s. Only the static configuration can change that."""


def render_traefik(edge: Edge) -> str:
    """Render a dynamic configuration for Traefik 3's file provider."""
    http: dict[str, dict[str, Any]] = {
        "routers": {"agents": _router(edge, "agents", rule="PathPrefix(`/`)")},
        "middlewares": {
            "agents-headers": {"headers": {"customRequestHeaders": {WATCHED_HEADER: ""}}},
            "agents-retry": {"retry": {"attempts": 4}},
        },
        "services": {
            # Busy is not down: while all gateways fail their checks, use them all.
            "agents": {"failover": {"service": "agents-healthy", "fallback": "agents-unchecked"}},
            "agents-healthy": _balancer(edge, edge.backends, transport="agents", check_timeout_s=5),
            "agents-unchecked": _balancer(edge, edge.backends, transport="agents"),
        },
        "serversTransports": {"agents": _transport(edge, dial_timeout_s=5)},
    }
    if edge.entrances:
        _add_entrances(http, edge)
    document: dict[str, Any] = {"http": http}
    if edge.certificate:
        certificate = {"certFile": edge.certificate, "keyFile": edge.certificate}
        document["tls"] = {"stores": {"default": {"defaultCertificate": certificate}}}
    command = f"traefik --entrypoints.agents.address={edge.listen} {UPLOAD_OPTION} --providers.file.filename=FILE.yml"
    return f"# {NOTICE} Run:\n# {command}\n{yaml.safe_dump(document, sort_keys=False)}"


def _add_entrances(http: dict[str, dict[str, Any]], edge: Edge) -> None:
    name = "agents-critical"
    conditions = [f"HeaderRegexp(`{CRITICAL_HEADER}`, `(?i)^true$`)", *(f"Path(`{path}`)" for path in CRITICAL_PATHS)]
    http["routers"][name] = _router(edge, name, rule=" || ".join(conditions))  # The longest rule wins.
    # After a reload, an entrance counts as healthy until it is checked. The checks begin after a second, and run one
    # after another. So the attempts must outlast that second, and then a timeout for each entrance.
    retry = {"attempts": 6 + len(edge.entrances), "initialInterval": "500ms"}
    http["middlewares"][f"{name}-retry"] = {"retry": retry}
    http["services"][name] = {"failover": {"service": "agents-entrances", "fallback": "agents"}}
    http["services"]["agents-entrances"] = _balancer(
        edge, edge.entrances, transport=name, check_timeout_s=ENTRANCE_CONNECT_S
    )
    http["serversTransports"][name] = _transport(edge, dial_timeout_s=ENTRANCE_CONNECT_S)


def _router(edge: Edge, service: str, *, rule: str) -> dict[str, Any]:
    router: dict[str, Any] = {
        "entryPoints": ["agents"],
        "rule": rule,
        "middlewares": ["agents-headers", f"{service}-retry"],
        "service": service,
    }
    if edge.certificate:
        router["tls"] = {}
    return router


def _balancer(edge: Edge, backends: tuple[Backend, ...], *, transport: str, check_timeout_s: int = 0) -> dict[str, Any]:
    servers = [{"url": f"{scheme(edge)}://{each.address}", "weight": each.weight} for each in backends]
    balancer: dict[str, Any] = {"servers": servers, "serversTransport": transport}
    if check_timeout_s:
        balancer["healthCheck"] = {"path": "/health", "interval": "1s", "timeout": f"{check_timeout_s}s"}
    return {"loadBalancer": balancer}


def _transport(edge: Edge, *, dial_timeout_s: int) -> dict[str, Any]:
    transport: dict[str, Any] = {
        "forwardingTimeouts": {"dialTimeout": f"{dial_timeout_s}s", "responseHeaderTimeout": "60s"},
        "maxIdleConnsPerHost": IDLE_CONNECTIONS,
    }
    if edge.backends_use_tls:
        transport |= {"rootCAs": [edge.ca_file], "serverName": edge.server_name}
    return transport
