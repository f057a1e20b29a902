"""Run the services that Docker Compose resolves from compose.yaml, each in its own namespaces.

Third-party servers come from Debian and conda-forge instead of their images. Grafana is not run.
"""

from __future__ import annotations

import json
import shutil
import subprocess
from collections.abc import Callable
from functools import partial
from graphlib import TopologicalSorter
from pathlib import Path
from typing import Any

import pytest

from tests.integration.tools.deploy.hosts import BOOT_S, SYSTEM_PATH, Host, Network, Volume
from tests.integration.tools.deploy.image import DEPLOY, apply_image
from tests.support.samples import read_samples
from tests.support.servers.brokers import RABBITMQ
from tests.support.servers.programs import PROMETHEUS, require_program
from tests.support.servers.proxies import NGINX
from tests.support.terminal import Terminal
from tests.support.waiting import WAIT_S, wait_until
from tools.benchmarks.state.redis_cluster import REDIS
from tools.dev.conda_package import CondaPackage
from tools.dev.debian_package import CONSUL, POSTGRES, Package
from tools.docs.site.pages import DOCS

pytestmark = [pytest.mark.full, pytest.mark.timeout(10 * WAIT_S)]

COMPOSE = CondaPackage("docker-compose", "5", "docker-compose")
PASSWORDS = {f"{name}_PASSWORD": f"secret-{name}" for name in ("DB", "REDIS", "RABBITMQ", "GRAFANA")}
AGENTS = ("agent1", "agent2", "agent3")
_POSTGRES = """
export PGDATA=/var/lib/postgresql/data; chown nobody $PGDATA; echo "$POSTGRES_PASSWORD" > /tmp/password
as="setpriv --reuid nobody"
$as initdb -U "$POSTGRES_USER" --pwfile /tmp/password --no-sync -E UTF8
echo "CREATE DATABASE $POSTGRES_DB" | $as postgres --single -F postgres
echo "host all all all scram-sha-256" >> $PGDATA/pg_hba.conf
exec $as postgres -h 0.0.0.0 -k /tmp
"""
_RABBITMQ = """
export HOME=/var/lib/rabbitmq; export RABBITMQ_MNESIA_BASE=$HOME RABBITMQ_LOG_BASE=$HOME
RABBITMQ_ENABLED_PLUGINS_FILE=$HOME/plugins exec rabbitmq-server
"""
IMAGES: dict[str, tuple[Package | CondaPackage, str]] = {
    "nginx": (NGINX, 'mkdir -p /var/log/nginx /var/lib/nginx; exec "$@"'),
    "hashicorp/consul": (CONSUL, 'exec "$@"'),
    "redis": (REDIS, 'exec "$@"'),
    "prom/prometheus": (PROMETHEUS, 'exec prometheus "$@"'),
    "postgres": (POSTGRES, _POSTGRES),
    "rabbitmq": (RABBITMQ, _RABBITMQ),
}
"""Each image's program, and a script that stands in for its entry point."""
APP = """
from worker_agent import Context
from worker_agent.examples.agent import app

@app.task(priority="P0")
async def urgent(ctx: Context) -> int:
    await ctx.cache.set("answer", 42)
    return await ctx.cache.get("answer")
"""


def resolve(variables: dict[str, str]) -> subprocess.CompletedProcess[str]:
    command = [str(require_program(COMPOSE)), "--env-file=/dev/null", "--profile=tools", "config", "--format=json"]
    return subprocess.run(command, cwd=DEPLOY / "compose", env=variables, capture_output=True, text=True)


class Stack:
    """Does the work of `docker compose up`."""

    def __init__(self, network: Network) -> None:
        self._network = network
        model = json.loads(resolve(PASSWORDS | {"FLEET_APP": "my_agent:app"}).stdout.replace("$$", "$"))
        self.services, self._configs = model["services"], model["configs"]
        self.running: dict[str, Host] = {}
        (network.directory / "my_agent.py").write_text(APP)

    def up(self) -> None:
        graph = {name: each.get("depends_on", {}) for name, each in self.services.items() if "profiles" not in each}
        for name in TopologicalSorter(graph).static_order():
            for other, dependency in graph[name].items():
                if dependency["condition"] == "service_healthy":
                    self.wait_healthy(other)
            if name == "init":
                self.run(name)
            elif name != "grafana":
                self.start(name)

    def start(self, name: str) -> None:
        self.running[name], command = self._create(name)
        self.running[name].start(command)

    def run(self, name: str, *arguments: str) -> str:
        host, command = self._create(name)
        output = host.run([*command, *arguments])
        host.close()
        return output

    def wait(self, condition: Callable[[], object], what: str) -> None:
        def holds() -> object:
            for host in self.running.values():
                host.check_running()
            return condition()

        wait_until(holds, what, BOOT_S)

    def wait_healthy(self, name: str) -> None:
        probe = ["sh", "-c", '"$@" 2>/dev/null && echo ok || sleep 1', *self.services[name]["healthcheck"]["test"]]
        self.wait(partial(self.running[name].run, probe), f"{name} is healthy")

    def _create(self, name: str) -> tuple[Host, list[str]]:
        service, directory = self.services[name], self._network.directory
        volumes = [Volume(directory / "my_agent.py", "/app/my_agent.py", True)]
        for each in service.get("volumes", []):
            (source := directory / Path(each["source"]).name).mkdir(exist_ok=True)
            volumes.append(Volume(source, each["target"], each.get("read_only", False)))
        for each in service.get("configs", []):
            source = Path(self._configs[each["source"]]["file"])
            volumes.append(Volume(source, each.get("target", f"/{each['source']}"), True))
        host, environment = self._network.add(name, volumes), service.get("environment", {})
        command = [*(service["entrypoint"] or []), *(service["command"] or [])]
        if service["image"] == "fleet-coordinator":
            apply_image(host, environment, service.get("user", ""))
            return host, command
        package, script = IMAGES[service["image"].partition(":")[0]]
        path = f"{require_program(package).parent}:{SYSTEM_PATH}"
        host.environment = {"PATH": path, **getattr(package, "environment", {}), **environment}
        return host, ["sh", "-ec", script, name, *command]


@pytest.mark.parametrize("missing", PASSWORDS)
def test_no_password_has_a_default(missing: str) -> None:
    """Compose refuses the file and names the missing password."""
    done = resolve(PASSWORDS | {missing: ""})
    assert done.returncode
    assert missing in done.stderr


def test_compose_accepts_the_commands_of_the_guide(tmp_path: Path) -> None:
    """Without an engine, Compose parses the options and loads the passwords. A second run keeps those."""
    directory = shutil.copytree(DEPLOY / "compose", tmp_path / "tools/deploy/compose")
    (sample,) = (each for each in read_samples(DOCS / "deploy/containers.md") if each.heading == "Docker Compose")
    script = 'docker() { "$COMPOSE" $2 --help "${@:3}"; "$COMPOSE" config -q; }; curl() { :; }\n' + sample.code
    terminal = Terminal.local(tmp_path, COMPOSE=require_program(COMPOSE))
    terminal.run(script)
    passwords = (directory / ".env").read_text()
    terminal.run(script)
    assert (directory / ".env").read_text() == passwords


def test_the_stack_serves_tasks_through_nginx(network: Network) -> None:
    """Tasks pass through nginx and both brokers, also after an agent is recreated at another address."""
    stack = Stack(network)
    stack.up()
    for name in ("m1", "m2", "m3", *AGENTS):
        stack.wait_healthy(name)
    token = stack.run("clusterctl", "tokens", "create", "website").strip()
    stack.wait(lambda: network.request("loadbalancer", 80, "/v1/tasks", token=token)[0] == 200, "nginx has gateways")

    def call(task: str, **arguments: str) -> Any:
        path = f"/v1/tasks/{task}?user=ann&wait_s=45"
        status, body = network.request("loadbalancer", 80, path, json.dumps(arguments), token)
        assert status == 200, body
        return json.loads(body)["result"]

    assert call("chat", message="hi").startswith("Message 1")
    assert call("urgent") == 42
    assert "user 'fleet' authenticated" in (network.directory / "rabbitmq_data" / "rabbit@rabbitmq.log").read_text()
    stack.wait(
        lambda: stack.running["postgres"].run("grep -rls fleet_cache /var/lib/postgresql", None), "a cache table"
    )
    assert len(json.loads(network.request("consul", 8500, "/v1/catalog/service/worker-agent")[1])) == len(AGENTS)
    assert not list(network.directory.glob("agent*/certificates/authority.key"))

    stack.running.pop("agent1").stop(BOOT_S)
    assert call("chat", message="hi").startswith("Message 2")
    assert "New certificates: none" in stack.run("init")
    address = network.allocate("agent1")
    stack.start("agent1")
    stack.wait_healthy("agent1")
    stack.wait(lambda: address in (network.directory / "upstreams" / "agents.conf").read_text(), "nginx follows")
    assert call("chat", message="hi").startswith("Message 3")

    stack.wait(lambda: '"6"' in network.request("prometheus", 9090, "/api/v1/query?query=sum(up)")[1], "six targets")
    assert "coordinator-masters" in network.request("prometheus", 9090, "/api/v1/rules")[1]
    assert json.loads((network.directory / "monitoring" / "dashboard.json").read_text())["panels"]
