"""Text from an app is a payload: neither the reader role nor an anonymous caller gets it, by any route."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import requests
from grpc import aio

from coordinator.api.records import AlertRule
from coordinator.apps.dev.dashboard import running_dashboard
from coordinator.client import ClusterClient
from coordinator.common.config.sections.bottlenecks import BottleneckSettings
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model.cron import CronJobSpec
from coordinator.common.rpc.channels import channel_options
from coordinator.common.tls.authorization import allowed_roles
from coordinator.common.tls.certificates import Role
from coordinator.common.tls.credentials import open_channel
from coordinator.local.local_cluster import LocalCluster
from coordinator.ui.server import PAGES
from tests.support.access import address_of, certify
from tests.support.app_cluster import app_cluster
from tests.support.apps.quoting import MARKER, app
from tests.support.dashboard import Visitor
from tests.support.forking import run_clusterctl
from tests.support.gateway import gateway_address
from tests.support.waiting import WAIT_S, wait_until

CONDITIONS = {"outage": "tasks_throttled > 0", "pause": "tasks_paused > 0", "failure": "error_rate > 0"}
"""The built-in rules wait for a minute."""
ALERTED = {
    ("outage", "pool/outage"),
    ("pause", "pool/renaming"),
    ("pause", "pool/pausing"),
    ("failure", "pool/raising"),
    ("failure", "pool/refusing"),
}


def configure(config: ClusterConfig) -> ClusterConfig:
    jobs = (CronJobSpec("failing", "0 0 1 1 *", task="raising"),)
    return replace(
        config,
        bottlenecks=BottleneckSettings(for_s=0, provider_outage=(CONDITIONS["outage"],)),
        cron=replace(config.cron, jobs=jobs),
        monitoring=replace(config.monitoring, interval_s=1),
    )


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    """A cluster in which every task of the app has done its worst, and the alerts say so."""
    directory = tmp_path_factory.mktemp("cluster")
    with app_cluster(directory, "tests.support.apps.quoting:app", workers=1, change=configure) as running:
        client = running.client()
        client.alerts.apply(
            [
                AlertRule(name=name, condition=text, severity="critical", scope="pool")
                for name, text in CONDITIONS.items()
            ]
        )
        for name in app.handlers:
            client.tasks.submit(name, user="ann")
        client.cron.trigger("failing")
        wait_until(lambda: ALERTED <= firing(client), "the alerts fire")
        wait_until(lambda: any(each.schedule for each in client.tasks.list().tasks), "the schedule has run")
        wait_until(lambda: "provider_outage" in str(list(client.events())), "the outage is among the events")
        yield running


def firing(client: ClusterClient) -> set[tuple[str, str]]:
    return {(each.alert.rule, each.alert.subject) for each in client.alerts.list().alerts if each.state == "firing"}


def leaks(texts: dict[str, str]) -> dict[str, str]:
    """Return the surroundings of the marker in each text that has it."""
    places = {name: text.find(MARKER) for name, text in texts.items()}
    return {name: texts[name][max(0, at - 100) : at + 50] for name, at in places.items() if at >= 0}


def test_operators_still_get_the_text(cluster: LocalCluster) -> None:
    """The alert names the task, which has the reason."""
    client = cluster.client()
    task = client.tasks.list(name="outage").tasks[0]
    assert MARKER in str(client.tasks.handle(task.id).get())
    assert "task outage has raised Outage" in str(client.alerts.list())
    assert MARKER in str(client.tasks.list(name="renaming"))


async def test_no_method_that_a_reader_may_call_has_it(cluster: LocalCluster, tmp_path: Path) -> None:
    """A method that is later opened to readers is covered too."""
    reader = certify(cluster, tmp_path, Role.READER, "bob")
    methods = [name for name, roles in allowed_roles().items() if Role.READER in roles and "coordinator" in name]
    texts = {}
    for daemon in ("m1", "w1"):
        address, role = address_of(cluster, daemon)
        async with open_channel(address, channel_options(), reader, role) as channel:
            for method in methods:
                call: Any = channel.unary_stream(method)  # A unary reply is a stream of one.
                try:
                    stream = call(b"", timeout=WAIT_S)
                    if method.endswith("/WatchShards"):  # It never ends.
                        replies = [await stream.read()]
                        stream.cancel()
                    else:
                        replies = [each async for each in stream]
                    texts[f"{daemon} {method.rpartition('/')[2]}"] = repr(replies)
                except aio.AioRpcError as error:  # The daemon does not serve it, or it needs arguments.
                    texts[f"{daemon} {method}"] = str(error.details())
    assert "waiting" in texts["w1 ListTasks"]
    assert "has raised Outage" in texts["m1 StreamEvents"]
    assert "failing" in texts["m1 ListJobs"]
    assert leaks(texts) == {}


def test_no_command_of_a_reader_has_it(cluster: LocalCluster, tmp_path: Path) -> None:
    """The client asks each task's owner directly."""
    certify(cluster, tmp_path, Role.READER, "bob")
    as_reader = ["--config", str(cluster.config_path), "--certificate-directory", str(tmp_path)]
    commands = ("status", "events", "alerts list", "tasks list", "tasks list -o json", "cron history failing -o json")
    texts = {command: run_clusterctl(*as_reader, *command.split()).stdout for command in commands}
    assert all(texts.values()), texts
    assert leaks(texts) == {}


def test_no_page_of_a_reader_has_it(cluster: LocalCluster) -> None:
    """An operator, whose pages come from the same cached reads, does get it."""
    client = cluster.client()
    paths = [page.path.format(id="w1", job="failing", time=1, index=1) for page in PAGES] + ["/users?id=ann"]
    with running_dashboard(cluster) as address:
        operator = Visitor(f"http://{address}").sign_in(client.tokens.create("boss", role="operator"))
        reader = Visitor(f"http://{address}").sign_in(client.tokens.create("guest", role="reader"))
        assert MARKER in operator.get("/tasks").text
        texts = {path: reader.get(path).text for path in paths}
    assert "has raised Outage" in texts["/events"]
    assert "raising" in texts["/users?id=ann"]
    assert leaks(texts) == {}


def test_no_http_endpoint_has_it(cluster: LocalCluster) -> None:
    """The gateway's list for a reader's token, and what every daemon tells anybody."""
    client = cluster.client()
    headers = {"Authorization": f"Bearer {client.tokens.create('lister', role='reader')}"}
    listed = requests.get(f"http://{gateway_address(cluster, 'w1')}/v1/tasks", headers=headers, timeout=WAIT_S)
    assert "waiting" in listed.text
    texts = {"tasks": listed.text}
    addresses = [cluster.config.masters[0].http_address, client.nodes.list().nodes[0].node.http_address]
    for address in addresses:
        for path in ("/health", "/health/dependencies", "/metrics"):
            texts[address + path] = requests.get(f"http://{address}{path}", timeout=WAIT_S).text
    assert "database" in texts[f"{addresses[1]}/health"]
    assert leaks(texts) == {}
