"""Render nginx's configuration."""

from __future__ import annotations

from coordinator.common.runtime.http.connection import HEAD_S
from coordinator.fleet.tasks.edge.model import (
    CRITICAL_HEADER,
    CRITICAL_PATHS,
    PROXY_KEY_PREFIX,
    WATCHED_HEADER,
    Backend,
    Edge,
)
from coordinator.fleet.tasks.edge.render.common import (
    ENTRANCE_CONNECT_S,
    IDLE_CONNECTIONS,
    NOTICE,
    USER_REQUESTS_MAX,
    indent,
    scheme,
)

NGINX_RELOAD_SETTING = "keepalive_min_timeout 10s;"
"""It belongs in the operator's nginx.conf, because nginx before 1.27.4 would reject a generated file that had it.
A longer time would keep nginx from closing idle connections when it runs out of `worker_connections`."""


def render_nginx(edge: Edge) -> str:
    """Render a file for nginx's `http` block."""
    critical_patterns = ['"~*^true " 1;', f'"~ ({"|".join(CRITICAL_PATHS)})$" 1;'] if edge.entrances else []
    settings = [f"listen {edge.listen}{' ssl' if edge.certificate else ''};", "server_name localhost;"]
    if edge.certificate:
        settings += [
            f'ssl_certificate "{edge.certificate}";',
            f'ssl_certificate_key "{edge.certificate}";',
            "ssl_protocols TLSv1.2 TLSv1.3;",
        ]
    if edge.backends_use_tls:
        settings += [
            "proxy_ssl_verify on;",
            f'proxy_ssl_trusted_certificate "{edge.ca_file}";',
            f"proxy_ssl_name {edge.server_name};",
        ]
    return f"""\
# {NOTICE} Include it in the http block.
# With nginx 1.27.4 or later, also put `{NGINX_RELOAD_SETTING}` there. Otherwise a reload closes all idle
# client connections at once, which fails a request that is just being sent on one.
map $http_idempotency_key $agent_idempotency_key {{
    "" {PROXY_KEY_PREFIX}$request_id;
    default $http_idempotency_key;
}}

# A phone call is a WebSocket. Other requests share the connections to the gateways.
map $http_upgrade $agent_connection {{
    ~*^websocket$ upgrade;
    default "";
}}

# The signature of a user token, or of one from a sign-in. A stored token has none.
map $http_authorization $agent_user_token {{
    "~\\.([\\w-]{{40}})[^.]*$" $1;
    default "";
}}
limit_conn_zone $agent_user_token zone=agent_users:16m;

map "$http_{CRITICAL_HEADER.lower().replace("-", "_")} $uri" $agent_is_critical {{
{indent([*critical_patterns, "default 0;"])}
}}

{_upstream("agent_backend", edge.backends, last_resort=edge.backends)}

{_upstream("agent_critical", edge.entrances, last_resort=edge.backends)}

server {{
{indent(settings)}
    client_max_body_size 45m;
    client_header_timeout {HEAD_S:g}s;
    limit_conn agent_users {USER_REQUESTS_MAX};
    limit_conn_status 429;
    limit_conn_log_level info;

    proxy_http_version 1.1;
    proxy_set_header Connection $agent_connection;
    proxy_set_header Upgrade $http_upgrade;
    proxy_set_header Host $host;
    proxy_set_header X-Real-IP $remote_addr;
    proxy_set_header Idempotency-Key $agent_idempotency_key;
    proxy_next_upstream_tries {max(1, len(edge.backends))};
    proxy_set_header {WATCHED_HEADER} "";
    proxy_connect_timeout 5s;
    proxy_send_timeout 60s;
    proxy_read_timeout 60s;

    location / {{
        # Only an error page can lead to a named location, which keeps the method, the URL and the body.
        recursive_error_pages on;
        error_page 418 = @critical;
        if ($agent_is_critical) {{
            return 418;
        }}
        proxy_pass {scheme(edge)}://agent_backend;
        proxy_next_upstream error timeout non_idempotent;
    }}

    # Only one entrance is tried, because a firewall that blocks it probably blocks them all.
    location @critical {{
        proxy_pass {scheme(edge)}://agent_critical;
        proxy_connect_timeout {ENTRANCE_CONNECT_S}s;
        proxy_next_upstream off;
        error_page 502 504 = @ordinary;
    }}

    location @ordinary {{
        proxy_pass {scheme(edge)}://agent_backend;
        proxy_next_upstream error timeout non_idempotent;
    }}

    location /v1/blobs/ {{
        client_max_body_size 0;
        proxy_request_buffering off;
        proxy_buffering off;
        proxy_pass {scheme(edge)}://agent_backend;
    }}

    location /health {{
        access_log off;
        proxy_pass {scheme(edge)}://agent_backend/health;
        proxy_next_upstream error timeout http_503;
    }}
}}
"""


def _upstream(name: str, backends: tuple[Backend, ...], *, last_resort: tuple[Backend, ...]) -> str:
    servers = [
        f"server {backend.address} weight={backend.weight} max_fails=3 fail_timeout=30s;  # {backend.id}"
        for backend in backends
    ] or ["server 127.0.0.1:1 down;  # None is available, and nginx rejects an empty upstream."]
    backups = [f"server {each.address} weight={each.weight} max_fails=0 backup;" for each in last_resort]
    return f"""\
upstream {name} {{
    least_conn;
    zone {name} 1m;
{indent(servers)}
    # Busy is not down: while all of those count as failed, use all gateways.
{indent(backups)}
    keepalive {IDLE_CONNECTIONS};
}}"""
