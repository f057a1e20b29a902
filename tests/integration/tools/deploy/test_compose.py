"""Run the Compose stack on a real Docker engine. The other servers are Debian's builds, and Grafana is not run."""

from __future__ import annotations

import json
import subprocess

import pytest

from tests.integration.tools.deploy.docker import STAND_INS, add_docker_host
from tests.integration.tools.deploy.hosts import DEPLOY, INSTALL_S, Host, Network
from tests.integration.tools.deploy.sandbox import Gateway, check_sandbox, serve_public_page
from tests.support.samples import block
from tests.support.servers.programs import require_program
from tools.dev.conda_package import CondaPackage
from tools.dev.debian_package import CONSUL

pytestmark = pytest.mark.timeout(3 * INSTALL_S)

COMPOSE = CondaPackage("docker-compose", "5", "docker-compose", accepts_any_version=False)
PASSWORDS = {f"{name}_PASSWORD": f"secret-{name}" for name in ("DB", "REDIS", "RABBITMQ", "GRAFANA")}
REQUIRED = PASSWORDS | {"GATEWAY_TLS": "true"}
AGENTS = ("agent1", "agent2", "agent3")
STAGES = {"prometheus": "prometheus", "rabbitmq": "rabbitmq", "postgres": "postgres", "grafana": "idle"}
"""The stage of STAND_INS for each service whose image has an entry point."""


def resolve(variables: dict[str, str]) -> subprocess.CompletedProcess[str]:
    command = [str(require_program(COMPOSE)), "--env-file=/dev/null", "--profile=tools", "config", "--format=json"]
    return subprocess.run(command, cwd=DEPLOY / "compose", env=variables, capture_output=True, text=True)


@pytest.mark.full
@pytest.mark.parametrize("missing", REQUIRED)
def test_no_password_or_scheme_has_a_default(missing: str) -> None:
    """Compose refuses the file and names the missing variable."""
    done = resolve(REQUIRED | {missing: ""})
    assert done.returncode
    assert missing in done.stderr


@pytest.mark.full
def test_logs_are_bounded_and_only_agents_may_create_namespaces() -> None:
    """Also, only the port for HTTPS is open beyond loopback."""
    for name, service in json.loads(resolve(REQUIRED).stdout)["services"].items():
        assert service["logging"]["options"]["max-size"]
        assert any("seccomp" in each for each in service.get("security_opt", [])) == (name in AGENTS)
        assert all(port["target"] == 443 or port["host_ip"] == "127.0.0.1" for port in service.get("ports", []))


@pytest.fixture(scope="module")
def host(network: Network) -> Host:
    """A machine on which the guide has started the stack."""
    services, consul = json.loads(resolve(REQUIRED).stdout)["services"], require_program(CONSUL)
    host = add_docker_host(network)
    (host.root / "srv/stand-ins").mkdir()
    (host.root / "srv/stand-ins/consul").write_bytes(consul.read_bytes())
    host.run(f"chmod +x /srv/stand-ins/consul; cp {STAND_INS} /srv/stand-ins/Dockerfile")
    with host.online():
        for name, service in services.items():
            if service["image"] != "fleet-coordinator":
                build = f"docker build --target {STAGES.get(name, 'servers')} -t {service['image']} /srv/stand-ins"
                host.run(build, timeout_s=INSTALL_S)
    host.run(f"mkdir -p ~/.docker/cli-plugins; ln -s {require_program(COMPOSE)} ~/.docker/cli-plugins")
    host.run("cp -r --parents tools/deploy /srv; rm -f /srv/tools/deploy/compose/.env")
    host.run("sed -i /keepalive_min_timeout/d /srv/tools/deploy/compose/nginx.conf")  # Debian's nginx is too old.
    host.run("sed -i /server_rejoin_age_max/d /srv/tools/deploy/compose/compose.yaml")  # So is its Consul.
    host.directory = "/srv"
    host.environment |= {"FLEET_IMAGE": "my-agent", "FLEET_APP": "my_agent:app"}
    host.environment["COMPOSE_FILE"] = "/srv/tools/deploy/compose/compose.yaml"
    for number in (1, 2):
        assert f"Message {number}" in host.run(block("deploy/containers.md", "Docker Compose"))
    return host


@pytest.fixture(scope="module")
def gateway(host: Host) -> Gateway:
    return Gateway(host, "http://localhost", host.run("docker compose run --rm -T clusterctl tokens create website"))


@pytest.mark.campaign
def test_the_stack_uses_its_servers(host: Host, gateway: Gateway) -> None:
    """Tasks pass through nginx, the agents use Redis, RabbitMQ and PostgreSQL, and Prometheus has every target."""
    assert gateway.call("urgent") == 42
    gateway.check_entrance()
    host.wait_for("docker compose exec rabbitmq grep -rq \"user 'fleet' authenticated\" /var/log/rabbitmq")
    message = json.dumps({"id": "1", "task": "chat", "user": "bob", "arguments": {"message": "hi"}})
    redis = ". tools/deploy/compose/.env; docker compose exec redis redis-cli -a $REDIS_PASSWORD"
    host.run(f"{redis} rpush tasks '{message}'")
    host.wait_for("docker compose run --rm clusterctl tasks list --user bob | grep succeeded")
    host.wait_for("docker compose exec postgres psql -U fleet -c 'TABLE fleet_cache'")
    assert len(json.loads(host.run("curl -f localhost:8500/v1/catalog/service/worker-agent"))) == len(AGENTS)
    assert "<html" in host.run("curl -f localhost:8500/ui/")
    host.run("docker compose exec agent1 test ! -e /data/certificates/authority.key")
    prometheus = "docker compose exec agent1 curl -f prometheus:9090/api/v1"
    host.wait_for(f"{prometheus}/query?query='sum(up)' | grep '\"6\"'")
    assert "coordinator-masters" in host.run(f"{prometheus}/rules")
    assert json.loads(host.run("docker compose exec grafana cat /monitoring/dashboard.json"))["panels"]


@pytest.mark.campaign
def test_the_sandbox_works(host: Host, gateway: Gateway) -> None:
    """Programs run in the agents' containers, and reach neither Consul nor the masters."""
    serve_public_page(host)
    keys = [f"/data/certificates/worker-{name}.key" for name in AGENTS]
    urls = ["http://consul:8500/v1/status/leader", "http://m1:7201/health"]
    host.run(f"docker compose exec agent1 sh -ec 'test -r {keys[0]}; curl -f {' '.join(urls)}'")
    check_sandbox(gateway, keys, urls)
    assert "not permitted" in host.run("docker compose exec m1 unshare --user true", 1)


@pytest.mark.campaign
def test_nginx_follows_a_recreated_agent(host: Host, gateway: Gateway) -> None:
    """The agent stops cleanly, and returns at another address with its data."""
    address = "docker inspect -f '{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}' fleet-agent1-1"
    old = host.run(address).strip()
    host.run("docker compose stop agent1")
    assert host.run("docker wait fleet-agent1-1") == "0\n"
    assert gateway.call("chat", message="hi").startswith("Message 3")
    host.run("docker run -d --network fleet_default my-agent sleep infinity")  # Takes the address.
    host.run("docker compose up -d --no-deps --wait --force-recreate agent1")
    new = host.run(address).strip()
    assert new != old
    host.wait_for(f"docker compose exec loadbalancer grep -F {new}: /upstreams/agents.conf")
    assert gateway.call("chat", message="hi").startswith("Message 4")
