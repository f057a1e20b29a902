"""Render HAProxy's configuration.

A frozen gateway neither answers nor closes. HAProxy *watches* the requests that it can repeat: they pass through a TCP
relay in the same process, which closes a connection on which the gateway is silent. HAProxy then repeats the request
as it does after a crash. A live gateway is never silent, because it sends heartbeats (gateway/watched.py). Only a relay
can count those: the timeout of an HTTP backend ignores them, and health checks miss one frozen worker of several that
share a port.

HAProxy cannot repeat a request in another backend. So the critical entrances are servers of the ordinary backends, with
weight 0: only a `use-server` rule chooses one, for a request's first attempt, and a repeat goes to a gateway.

HAProxy also limits what one address sends without authenticating. Honest users may share that address, so it limits
only connections that have no request at a gateway, and it delays requests instead of refusing them. nginx can do
neither: it counts a connection only once it has the headers, and remembers no response.
"""

from __future__ import annotations

import json
from collections.abc import Iterable
from dataclasses import replace

from coordinator.fleet.tasks.edge.model import (
    ANONYMOUS_HEADER,
    BUSY_HEADER,
    CRITICAL_HEADER,
    CRITICAL_PATHS,
    INSTANCE_HEADER,
    PROXY_KEY_PREFIX,
    SILENCE_S_MAX,
    USER_HEADER,
    WATCHED_HEADER,
    Backend,
    Edge,
)
from coordinator.fleet.tasks.edge.render.common import NOTICE, USER_REQUESTS_MAX, indent
from coordinator.fleet.tasks.model import BUSY_MESSAGE, EARLY_RETRY_HOLD_S, RETRY_AFTER_S_MIN

REFUSAL_MEMORY_S = 0.8 * RETRY_AFTER_S_MIN
"""How long HAProxy remembers a refusal. It is less than any Retry-After, so a client that obeys that is never held."""
REPEATED_BODY_BYTES_MAX = 128 << 10
"""The largest body that HAProxy can repeat. Each open request or stream takes a whole buffer: 10,000 take 1.8 GB."""
BUFFER_BYTES = REPEATED_BODY_BYTES_MAX + (40 << 10)
"""It has room for the 32 KiB of headers that a gateway takes, so a body that fills it is over the limit above."""
BUFFER_FILL_S = 60.0
"""The time limit for filling the buffer. A gateway takes an upload as slow as 64 KiB in 20 s, and so must HAProxy."""
RELAY_BACKLOG_MAX = 100
"""How many requests may wait for a relay to accept them. Further ones go to the gateways directly, unwatched."""
WAITING_CONNECTIONS_MAX = 4_096
"""One address's connections that have no request at a gateway. 500 browsers keep six idle ones each."""
IPV6_SITE_BITS = 48
"""IPv6 addresses with this prefix count as one, since one customer can have them all."""
STRANGERS_MAX = 100
STRANGERS_PERIOD_S = 1
"""In this time, an address may send `STRANGERS_MAX` requests that have not authenticated. Further ones are queued."""
QUEUED_PER_S = 100
"""The rate at which the queue is served. A request with a large or chunked body can cost a gateway a TLS handshake."""
SOCKETS_VARIABLE = "AGENT_SOCKETS"
"""The variable in HAProxy's environment that begins the paths of its socket files."""


def render_haproxy(edge: Edge) -> str:
    """Render a complete configuration for HAProxy 2.6 or later."""
    public_tls = f' ssl crt "{edge.certificate}" alpn http/1.1' if edge.certificate else ""
    backend_tls = ""
    if edge.backends_use_tls:
        backend_tls = f' ssl verify required ca-file "{edge.ca_file}"'
        # From 3.3 on, HAProxy would otherwise send the caller's Host as SNI, and check the certificate against that.
        # Health checks send no SNI, so they need verifyhost.
        backend_tls += f" sni str({edge.server_name}) verifyhost {edge.server_name}"
    targets = _list_targets(edge)
    # HAProxy 2.6.12 ignores tcp-ut on the line `default-server`.
    servers = [f"server {each.id} {each.address} weight {each.weight} tcp-ut 10s" for each in targets.values()]
    # An entrance is optional, so it is left out while it fails its checks, even if the gateways fail theirs.
    unchecked_servers = [
        line if each.weight else f"{line} track agent_backend/{each.id}"
        for line, each in zip(servers, targets.values(), strict=True)
    ]
    server_options = f"pool-purge-delay 60s init-addr libc,none{backend_tls}"
    stranger_rates = f"gpc0_rate({STRANGERS_PERIOD_S}s),gpc1_rate({STRANGERS_PERIOD_S}s)"
    response_rules = indent(_response_rules())
    entrance_rules = _entrance_rules(edge)
    relayed = [replace(each, address=_socket_address(relay)) for relay, each in targets.items()]
    watched_servers = [
        f"server {each.id} {each.address} weight {each.weight} track agent_backend/{each.id}" for each in relayed
    ]
    return f"""\
# {NOTICE}
# The distribution's own file, which this one then replaces, is what makes HAProxy give up root.
.if streq("${{.FILE}}",/etc/haproxy/haproxy.cfg)
global
    user haproxy
    group haproxy
    unix-bind user haproxy
.endif

# Requests pass through socket files with this prefix. Only root or HAProxy may be able to write their directory.
# The distributions and the Docker image have such a directory. Otherwise it is that of this file, which is as trusted.
.if streq("${{.FILE}}",/etc/haproxy/haproxy.cfg) || streq("${{.FILE}}",/usr/local/etc/haproxy/haproxy.cfg)
global
    presetenv {SOCKETS_VARIABLE} /var/lib/haproxy/agents
.else
global
    presetenv {SOCKETS_VARIABLE} "${{.FILE}}"
.endif

global
    unix-bind mode 600
    # Only a request that fits one buffer can be repeated.
    tune.bufsize {BUFFER_BYTES}
    # By default, no connection to a gateway is kept once a quarter of the descriptors are in use. Every request would
    # then cost a gateway a TLS handshake, just when it is busiest.
    tune.pool-low-fd-ratio 80
    tune.pool-high-fd-ratio 90

defaults
    mode http
    # Otherwise the kernel holds each streamed event for up to 200 ms, in case more follows.
    option http-no-delay
    timeout connect 5s
    timeout check 5s
    timeout http-request 30s
    timeout client 60s
    timeout server 60s
    balance leastconn
    # Otherwise each new client's first request costs a gateway a connection and a TLS handshake.
    http-reuse always
    retries 3
    retry-on conn-failure empty-response
    option redispatch 1
    # A machine that loses power closes no connection. With these probes and tcp-ut, one whose packets are no longer
    # acknowledged is given up, so that a phone call connects again.
    option srvtcpka
    srvtcpka-idle 3s
    srvtcpka-intvl 3s

frontend agent_frontend
    bind {edge.listen}{public_tls}
    # Keep idle connections through a reload, so that no request races with their closing.
    option idle-close-on-response
{indent(_connection_rules(edge))}
    http-request wait-for-body time {BUFFER_FILL_S:g}s
{indent(_repeat_rules())}
{indent(_user_rules())}
{indent(_stranger_rules())}
    http-request set-header X-Real-IP %[src]
    http-request set-header Idempotency-Key {PROXY_KEY_PREFIX}%[uuid] unless {{ req.fhdr(Idempotency-Key) -m len gt 0 }}
{indent(_watch_rules())}
    use_backend agent_refused if must_refuse
    use_backend agent_queue if must_queue
{indent(_backend_rules(edge))}

# The queue is this socket's backlog, so each request needs a connection of its own.
backend agent_queue
    option http-server-close
    http-reuse never
    retry-on conn-failure
    # The time in the queue, and then the time for a response.
    timeout server 120s
{response_rules}
    server queue {_socket_address("queue")}

frontend agent_dequeued
    bind {_socket_address("queue")} backlog {WAITING_CONNECTIONS_MAX}
    rate-limit sessions {QUEUED_PER_S}
    http-request wait-for-body time {BUFFER_FILL_S:g}s
{indent(_watch_rules())}
{indent(_backend_rules(edge))}

backend agent_connections
    stick-table type ipv6 size 1m expire 1s store conn_cur

# By address: the open requests, the rate of those with an unknown token, and the rate at which those authenticate.
backend agent_requests
    stick-table type ipv6 size 1m expire {2 * STRANGERS_PERIOD_S}s store conn_cur,{stranger_rates}

# By token: 1 for a service, or the number of its user.
backend agent_tokens
    stick-table type string len 40 size 1m expire 10m store gpt0

# The user tokens that no longer count as known, because a request with one has not authenticated.
backend agent_forgotten
    stick-table type string len 40 size 1m expire 10m

backend agent_users
    stick-table type integer size 1m expire 1s store conn_cur

backend agent_backend
{response_rules}
    option httpchk GET /health
    default-server check inter 1s fall 2 rise 1 {server_options}
{indent(servers + _last_resorts(edge.backends, "no-check tcp-ut 10s") + entrance_rules)}

backend agent_watched
{response_rules}
    http-request set-header {WATCHED_HEADER} %[date(0,ms)]
    # A gateway that is cut off after its heartbeats has sent junk.
    retry-on conn-failure empty-response junk-response
    default-server {server_options}
{indent(watched_servers + _last_resorts(relayed, "no-check") + entrance_rules)}

backend agent_unchecked
{response_rules}
    # A machine whose gateway is only busy still accepts a connection at once. But a TLS handshake must wait for the
    # gateway, and each that is given up makes it busier.
    timeout connect {5 if edge.backends_use_tls else 1}s
    default-server {server_options}
{indent(unchecked_servers + entrance_rules)}

backend agent_refused
    stick-table type binary len 20 size 100k expire {round(1000 * REFUSAL_MEMORY_S)}ms
    timeout tarpit {EARLY_RETRY_HOLD_S:g}s
{indent(_refusals())}

# The relays of agent_watched. Each closes a connection on which its gateway is silent.
defaults
    mode tcp
    timeout connect {SILENCE_S_MAX:g}s
    timeout server {SILENCE_S_MAX:g}s
    timeout client 60s
    retries 0

listen agent_relay
{indent(_relays(edge))}
"""


def _list_targets(edge: Edge) -> dict[str, Backend]:
    """Return the gateways and the entrances as HAProxy's servers, by the name of their relay's socket."""
    targets = {str(number): backend for number, backend in enumerate(edge.backends, start=1)}
    for number, entrance in enumerate(edge.entrances, start=1):
        targets[f"c{number}"] = replace(entrance, id=_entrance_name(entrance), weight=0)
    return targets


def _last_resorts(targets: Iterable[Backend], options: str) -> list[str]:
    """Return the gateways again as backups. A repeat cannot leave its backend, even if all checks have failed since."""
    gateways = [each for each in targets if each.weight]
    servers = [f"server {each.id}:unchecked {each.address} weight {each.weight} backup {options}" for each in gateways]
    return ["option allbackups", *servers]


def _entrance_name(entrance: Backend) -> str:
    return f"{entrance.id}:critical"  # No worker's id has a colon.


def _entrance_rules(edge: Edge) -> list[str]:
    """Return the rules that draw an entrance for a critical request, by weight. HAProxy skips one that is down."""
    if not edge.entrances:
        return []
    rules = [
        f"acl is_critical req.hdr({CRITICAL_HEADER}) -i true",
        f"acl is_critical path {' '.join(CRITICAL_PATHS)}",
    ]
    remaining_weight = sum(each.weight for each in edge.entrances)
    for each in edge.entrances:
        is_drawn = f"{{ rand({remaining_weight}) lt {each.weight} }}"
        rules.append(f"use-server {_entrance_name(each)} if is_critical {is_drawn}")
        remaining_weight -= each.weight
    # These apply if the one that was drawn is down, and so are all after it.
    return rules + [f"use-server {_entrance_name(each)} if is_critical" for each in edge.entrances[:-1]]


def _connection_rules(edge: Edge) -> list[str]:
    """Return the rules that limit an address's waiting connections: those that are stalled, queued or idle."""
    trusted = f"src {' '.join(edge.trusted_proxies)}" if edge.trusted_proxies else "always_false"
    return [
        f"acl is_trusted_proxy {trusted}",
        "# A socket for both versions of IP shows IPv4 as mapped addresses, which all have the same IPv6 prefix.",
        "acl is_ipv4 src ::ffff:0:0/96",
        "tcp-request connection set-var(sess.address) src",
        f"tcp-request connection set-var(sess.address) src,ipmask(32,{IPV6_SITE_BITS}) unless is_ipv4",
        "tcp-request connection track-sc0 var(sess.address) table agent_connections",
        "tcp-request connection set-var(sess.requests) var(sess.address),table_conn_cur(agent_requests)",
        f"acl has_too_many_waiting sc0_conn_cur,sub(sess.requests) gt {WAITING_CONNECTIONS_MAX}",
        "tcp-request connection reject if has_too_many_waiting !is_trusted_proxy",
        "# One connection of HTTP/2 could stall a hundred requests.",
        "option disable-h2-upgrade",
    ]


def _response_rules() -> list[str]:
    """Return each backend's rules that remember a response. A frontend has too few counters to track it too."""
    was_anonymous = f"{{ var(txn.caller) -m int gt 1 }} {{ res.hdr({ANONYMOUS_HEADER}) -m found }}"
    return [
        f"stick store-response var(txn.request) table agent_refused if {{ res.hdr({BUSY_HEADER}) -m found }}",
        f"stick store-response var(txn.token) table agent_forgotten if {was_anonymous}",
    ]


def _user_rules() -> list[str]:
    """Return the rules that limit a user's open requests, whichever of their known tokens they carry."""
    return [
        "http-request set-var(txn.caller) var(txn.token),table_gpt0(agent_tokens)",
        "http-request set-var(txn.caller) int(0) if { var(txn.token),in_table(agent_forgotten) }",
        "acl is_user var(txn.caller) -m int gt 1",
        f"acl has_too_many_open var(txn.caller),table_conn_cur(agent_users) ge {USER_REQUESTS_MAX}",
        "http-request set-var(txn.must_refuse) bool(true) if was_refused || is_user has_too_many_open",
        "acl must_refuse var(txn.must_refuse) -m bool",
        "http-request track-sc2 var(txn.caller) table agent_users if is_user !must_refuse",
    ]


def _stranger_rules() -> list[str]:
    """Return the rules that decide whether a request must queue.

    A *stranger* is a request whose token has not authenticated lately. It counts against its address when it arrives,
    and is forgiven if it then authenticates. Counting the answers of 401 instead would let thousands of requests
    through before the first is answered.
    """
    unforgiven = "var(txn.address),table_gpc0_rate(agent_requests),sub(txn.forgiven)"
    return [
        "http-request set-src req.hdr_ip(X-Forwarded-For,-1) if is_trusted_proxy",
        "http-request set-var(txn.address) src",
        f"http-request set-var(txn.address) src,ipmask(32,{IPV6_SITE_BITS}) unless is_ipv4",
        "# Requests without a known token count against their address, unless they then authenticate.",
        "http-request set-var(txn.is_stranger) bool(true) unless { var(txn.caller) -m int gt 0 }",
        "acl is_stranger var(txn.is_stranger) -m bool",
        "http-request set-var(txn.forgiven) var(txn.address),table_gpc1_rate(agent_requests)",
        f"acl has_too_many_strangers {unforgiven} ge {STRANGERS_MAX}",
        "http-request set-var(txn.must_queue) bool(true) if is_stranger has_too_many_strangers !is_trusted_proxy",
        "acl must_queue var(txn.must_queue) -m bool",
        "# A queued or held request still counts as a waiting connection, which limits their number.",
        "http-request track-sc1 var(txn.address) table agent_requests unless must_queue || is_user has_too_many_open",
        "http-request sc-inc-gpc0(1) if is_stranger !must_refuse",
        f"acl is_from_gateway res.hdr({INSTANCE_HEADER}) -m found",
        f"acl is_anonymous res.hdr({ANONYMOUS_HEADER}) -m found",
        "http-response sc-inc-gpc1(1) if is_stranger is_from_gateway !is_anonymous",
        "# A service's token is known while its latest request has authenticated.",
        "http-response track-sc2 var(txn.token) table agent_tokens if !is_stranger || is_from_gateway !is_anonymous",
        "http-response sc-set-gpt0(2) 1 if !is_user is_from_gateway !is_anonymous",
        f"http-response sc-set-gpt0(2) res.hdr_val({USER_HEADER}) if !is_user {{ res.hdr({USER_HEADER}) -m found }}",
        "http-response sc-set-gpt0(2) 0 if !is_user is_anonymous",
    ]


def _backend_rules(edge: Edge) -> list[str]:
    """Return the rules that choose how a request reaches a gateway. They need those of `_watch_rules`."""
    # After a reload, the old process still serves its idle connections, and there `nbsrv` is always 0.
    health_checks = [f"srv_is_up(agent_backend/{each.id})" for each in edge.backends] or ["always_false"]
    return [
        "# Busy is not down: while all gateways fail their checks, use them all.",
        *(f"acl has_healthy_gateway {check}" for check in health_checks),
        "use_backend agent_unchecked unless has_healthy_gateway",
        "use_backend agent_watched if METH_POST starts_turn fits_buffer relay_has_room",
        "use_backend agent_watched if METH_GET follows_turn relay_has_room",
        "default_backend agent_backend",
    ]


def _watch_rules() -> list[str]:
    """Return the conditions for watching a request: it starts or follows a turn, and can be repeated."""
    return [
        f"http-request del-header {WATCHED_HEADER}",
        "acl starts_turn path_reg ^/v1/(tasks|ag-ui|ai-sdk)/[^/]+$ ^/v1/threads/[^/]+/(messages|regenerate)$",
        "acl starts_turn path /v1/chat/completions /mcp",
        "acl follows_turn path_reg ^/v1/(tasks|threads)/[^/]+(/events)?$ ^/v1/ai-sdk/ ^/mcp$",
        f"acl fits_buffer req.body_len le {REPEATED_BODY_BYTES_MAX}",
        "# A relay's connections count against maxconn too. If callers have taken all, they must not wait for one.",
        "http-request set-var(txn.relayed) fe_conn(agent_relay)",
        f"acl relay_has_room be_conn(agent_watched),sub(txn.relayed) lt {RELAY_BACKLOG_MAX}",
        "# After a reload, the old process uses the relays of the new one.",
        "acl relay_has_room stopping",
    ]


def _relays(edge: Edge) -> list[str]:
    """Return a socket for each gateway and entrance, and the rule that connects the two."""
    lines: list[str] = []
    for number, (relay, backend) in enumerate(_list_targets(edge).items(), start=1):
        lines += [
            f"bind {_socket_address(relay)} id {number}",
            f"use-server {backend.id} if {{ so_id {number} }}",
            f"server {backend.id} {backend.address} init-addr libc,none",
        ]
    return lines or [f"bind {_socket_address(0)}  # No gateway is available, and HAProxy wants a socket."]


def _socket_address(name: int | str) -> str:
    """Return the address of a socket file. An abstract socket has no permissions, so any account could take it.

    A relay's has a number and not a gateway's id. After a reload, the old process then still finds relays.
    """
    return f'"unix@${{{SOCKETS_VARIABLE}}}.{name}.sock"'


def _repeat_rules() -> list[str]:
    """Return the rules that recognize a request which a gateway has just refused.

    Everything that decides what a request does must be the same, so it cannot be a Stop, an answer or another user's.
    That needs the whole body, so a request that does not fit HAProxy's buffer is left to the gateway. Equal requests
    with one token that name no user cannot be told apart.
    """
    parts = {
        "token": "req.fhdr(Authorization,1)",  # Of several, a gateway reads the first, and HAProxy the last.
        "url": "url",
        "accept": "req.fhdr(Accept)",
        "thread": "req.fhdr(X-Thread-Id)",
        "critical": f"req.fhdr({CRITICAL_HEADER})",
        "key": "req.fhdr(Idempotency-Key)",
        "body": "req.body",
    }
    digests = [f"http-request set-var(txn.{name}) {sample},sha1,hex" for name, sample in parts.items()]
    joined = "".join(f",concat(/,txn.{name})" for name in parts)
    return [
        "# A request that comes again right after a refusal goes to agent_refused, at no cost to the gateways.",
        *digests,
        "http-request set-var(txn.buffered) req.body_len",
        "acl is_whole req.hdr_val(Content-Length),sub(txn.buffered) eq 0",
        "acl is_turn path_beg /v1/tasks/ /v1/threads/ /v1/chat/completions /v1/ai-sdk/",
        f"http-request set-var(txn.request) method{joined},sha1 if is_turn is_whole",
        "acl was_refused var(txn.request),in_table(agent_refused)",
    ]


def _refusals() -> list[str]:
    """Return the rules that answer as a gateway does, in the format of each protocol."""
    error = {"code": "TooBusy", "message": BUSY_MESSAGE, "definite": False}  # It may be a repeat.
    chat_error = {"error": {"message": BUSY_MESSAGE, "type": "rate_limit_error", "param": None, "code": "TooBusy"}}
    # The answer is always the same, so any page may read it.
    refuse = (
        f"http-request tarpit status 429 hdr Retry-After {RETRY_AFTER_S_MIN:g} hdr {BUSY_HEADER} true "
        "hdr Access-Control-Allow-Origin * hdr Access-Control-Expose-Headers Retry-After"
    )
    with_json = "content-type application/json string"
    return [
        f"{refuse} content-type text/plain string '{BUSY_MESSAGE}' if {{ path_beg /v1/ai-sdk/ }}",
        f"{refuse} hdr X-Should-Retry false {with_json} '{json.dumps(chat_error)}' if {{ path_beg /v1/chat/ }}",
        f"{refuse} {with_json} '{json.dumps(error)}'",
    ]
