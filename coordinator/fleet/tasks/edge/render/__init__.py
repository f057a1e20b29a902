"""Render proxy configurations.

nginx and HAProxy add an Idempotency-Key to requests that have none. That makes it safe for them to repeat a submission
on another gateway when a connection breaks. Error responses are not retried: every gateway would give the same one.

Under overload, a proxy absorbs what costs a gateway CPU time without being work:

- It keeps its connections to the gateways, so a new client costs them no TLS handshake.
- It limits one user's open requests. Thousands of new connections at once would displace each other at a gateway.
- Busy is not down. If all gateways look unhealthy, it uses them all, like Envoy's panic mode.
- HAProxy itself refuses a request that comes again right after a gateway has refused it.

A critical request goes to a worker's critical entrance. The ordinary gateways serve P0 too, so they take the request
if that fails. A firewall that blocks the entrances then costs their protection, and no request.
"""

from __future__ import annotations

from collections.abc import Callable

from coordinator.fleet.tasks.edge.model import Edge
from coordinator.fleet.tasks.edge.render.arr import render_arr
from coordinator.fleet.tasks.edge.render.haproxy import render_haproxy
from coordinator.fleet.tasks.edge.render.nginx import render_nginx
from coordinator.fleet.tasks.edge.render.traefik import render_traefik

RENDERERS: dict[str, Callable[[Edge], str]] = {
    "nginx": render_nginx,
    "haproxy": render_haproxy,
    "traefik": render_traefik,
    "arr": render_arr,
}
