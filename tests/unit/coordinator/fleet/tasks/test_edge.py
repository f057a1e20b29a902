"""Backend selection, rendered configurations and reloads. Real proxies run in test_proxies.py."""

from typing import Any
from xml.etree import ElementTree

import pytest

from coordinator.api.v1.catalog_pb2 import TASK_PRIORITY_P0, AppInstance, Catalog
from coordinator.common.model.errors import InvalidRequest
from coordinator.fleet.tasks.edge.model import CRITICAL_PATHS, Backend, Edge, select_backends, select_entrances
from coordinator.fleet.tasks.edge.render.arr import render_arr
from coordinator.fleet.tasks.edge.render.haproxy import render_haproxy
from coordinator.fleet.tasks.edge.render.nginx import render_nginx
from coordinator.fleet.tasks.edge.render.traefik import render_traefik
from worker_agent import App
from worker_agent.channels import Phone


def catalog_of(**instances: dict[str, Any]) -> Catalog:
    catalog = Catalog()
    for name, fields in instances.items():
        fields = {"gateway_address": f"{name}:8080", "is_alive": True, "weight": 1, **fields}
        catalog.instances[name].CopyFrom(AppInstance(id=name, **fields))
    return catalog


def select(**instances: dict[str, Any]) -> tuple[Backend, ...]:
    return select_backends(catalog_of(**instances))


@pytest.mark.parametrize(
    "fields",
    [
        {"is_alive": False},
        {"is_draining": True},
        {"gateway_address": ""},
        {"gateway_address": "a; include secrets; server b:80"},
        {"gateway_address": "[::1%a; include secrets]:80"},
        {"gateway_address": "", "gateway_tls": True},
    ],
)
def test_unusable_gateways_are_left_out(fields: dict[str, Any]) -> None:
    """Only live gateways with a plain address get traffic."""
    assert [backend.id for backend in select(c={}, b=fields, a={})] == ["a", "c"]


def test_traffic_never_falls_back_to_plain_http() -> None:
    """Gateways without TLS get none, even if they are the majority or the only ones alive."""
    assert [backend.id for backend in select(a={}, b={"gateway_tls": True}, c={})] == ["b"]
    assert not select(a={}, b={"gateway_tls": True, "is_alive": False})


def test_a_gateway_that_refuses_webhooks_is_the_last_resort() -> None:
    """It would fail its share of them, but it can serve all other requests."""
    assert [backend.id for backend in select(a={}, b={"refuses_webhooks": True})] == ["a"]
    assert [backend.id for backend in select(a={"is_alive": False}, b={"refuses_webhooks": True})] == ["b"]


def test_weights_stay_within_the_proxies_limits() -> None:
    """Extreme worker weights are scaled to 1 to 256."""
    assert [each.weight for each in select(a={"weight": 0.01}, b={"weight": 500}, c={"weight": 1000})] == [1, 128, 256]


def test_nginx_defaults() -> None:
    """nginx uses least connections, passive health checks and upstream keep-alive."""
    text = render_nginx(Edge(select(agent_1={})))
    for directive in (
        "least_conn",
        "server agent_1:8080 weight=5 max_fails=3 fail_timeout=30s",
        "keepalive 256",
        "listen 0.0.0.0:80",
        "proxy_set_header X-Real-IP $remote_addr",
        "proxy_connect_timeout 5s",
        "proxy_send_timeout 60s",
        "proxy_read_timeout 60s",
        "proxy_pass http://agent_backend/health",
    ):
        assert f"{directive};" in text


def test_arr_lists_each_host_once() -> None:
    """The output is well-formed XML, and a farm that IIS would reject is an error."""
    servers = ElementTree.fromstring(render_arr(Edge(select(a={}, b={})))).iter("server")
    assert [(server.get("address"), server[0].get("httpPort")) for server in servers] == [("a", "8080"), ("b", "8080")]
    with pytest.raises(InvalidRequest, match="several gateways use a"):
        render_arr(Edge(select(a={}, b={"gateway_address": "a:8081"})))


def test_haproxy_does_not_hold_back_streamed_events() -> None:
    """Without this option, each event of a plain HTTP stream takes 200 ms."""
    assert "option http-no-delay" in render_haproxy(Edge())


def test_the_workers_of_one_port_are_one_backend() -> None:
    """A proxy would otherwise retry a request at the machine that has just failed it."""
    assert select(a={}, a2={"gateway_address": "a:8080"}, b={}) == (
        Backend("a", "a:8080", 10),
        Backend("b", "b:8080", 5),
    )


def test_the_command_for_traefik_allows_slow_uploads() -> None:
    """By default, it would end a request whose body takes over 60 s."""
    command = render_traefik(Edge(select(a={}))).splitlines()[1].split()
    assert "--entrypoints.agents.transport.respondingTimeouts.readTimeout=1h" in command


def test_haproxy_names_the_gateways_and_not_the_caller_s_host() -> None:
    """From 3.3 on, it would verify a gateway against the public host name, and answer every request with 503."""
    edge = Edge(select(a={"gateway_tls": True}), ca_file="/ca.crt", server_name="worker.prod.coordinator")
    lines = [line for line in render_haproxy(edge).splitlines() if "ssl verify" in line]
    assert lines
    assert all("sni str(worker.prod.coordinator) verifyhost worker.prod.coordinator" in line for line in lines)


@pytest.mark.parametrize(
    "fields",
    [
        {"is_alive": False},
        {"is_draining": True},
        {"gateway_tls": False},
        {"critical_address": ""},
        {"critical_address": "a; include secrets; server b:80"},
        {"critical_address": "[::1%a; include secrets]:80"},
    ],
)
def test_only_a_usable_gateway_s_entrance_is_used(fields: dict[str, Any]) -> None:
    """The workers of one machine share theirs."""
    shared = {"critical_address": "a:7551", "gateway_tls": True}
    other = {"critical_address": "b:7551", "gateway_tls": True, **fields}
    assert select_entrances(catalog_of(a=shared, a2=shared, b=other)) == (Backend("a", "a:7551", 10, uses_tls=True),)


def test_the_critical_paths_are_the_phone_channel_s() -> None:
    """An entrance would refuse their tasks in any other class."""
    app = App()

    @app.task(serial="thread")
    async def chat(message: str) -> None:
        pass

    app.channel(Phone(account_sid="AC1", auth_token="secret", number="+15550100", url="https://a.example"), task=chat)
    assert set(app.webhooks) == set(CRITICAL_PATHS)
    for action in ("route", "admit"):
        assert app.handlers[f"channels.phone.{action}"].definition.priority == TASK_PRIORITY_P0
