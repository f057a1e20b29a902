"""A cluster with a provider and a pager, and the operator who looks at it."""

from __future__ import annotations

import html
import io
import json
import os
import re
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, redirect_stdout, suppress
from dataclasses import dataclass, replace
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from coordinator.api import records
from coordinator.api.conversion import from_proto
from coordinator.cli.main import run
from coordinator.client import ClusterClient
from coordinator.common.config.settings import ClusterConfig
from coordinator.dev.dashboard import running_dashboard
from coordinator.dev.local_cluster import LocalCluster
from coordinator.features.monitoring.alerts.settings import ChannelSettings
from coordinator.features.scaling.autoscaling.settings import PoolScalingSettings, ScalingSettings
from coordinator.features.scaling.provisioning.settings import ProvisionerSettings
from tests.support import speed_up
from tests.support.app_cluster import wait_for_instances
from tests.support.cluster import Cluster
from tests.support.dashboard import Visitor
from tests.support.problems import own_problems
from tests.support.servers.llm import USAGE
from tests.support.servers.notifications import Webhook
from tests.support.waiting import WAIT_S, wait_until
from tools.dev.environment import ROOT

APPS = "tests.support.apps.drills"


class _Handler(BaseHTTPRequestHandler):
    server: Provider

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["Content-Length"]))
        self.server.is_answering.wait()
        reply = {"choices": [{"message": {"content": "hello"}, "finish_reason": "stop"}], "usage": USAGE}
        body = json.dumps(reply if (status := self.server.status) == 200 else {"error": {"message": "no"}}).encode()
        with suppress(OSError):
            self.send_response(status)
            for name, value in self.server.headers.items():
                self.send_header(name, value)
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

    def log_message(self, format: str, *args: object) -> None:
        pass


class Provider(ThreadingHTTPServer):
    """A model provider that gives every request the same answer."""

    request_queue_size = 128

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.status = 200
        self.headers = {
            "Content-Type": "application/json",
            "x-ratelimit-limit-tokens": "1000",
            "x-ratelimit-remaining-tokens": "900",
        }
        self.is_answering = threading.Event()
        self.is_answering.set()
        threading.Thread(target=self.serve_forever, args=(0.05,), daemon=True).start()

    def __exit__(self, *exception: object) -> None:
        self.is_answering.set()
        self.shutdown()
        self.server_close()


@dataclass
class Operator:
    """Reads only what a person would: the pager, `clusterctl` and the dashboard."""

    cluster: LocalCluster
    client: ClusterClient
    provider: Provider
    pager: Webhook
    visitor: Visitor

    def clusterctl(self, *arguments: str) -> str:
        with redirect_stdout(output := io.StringIO()):
            run(["--config", str(self.cluster.config_path), *arguments])
        return " ".join(output.getvalue().split())

    def overview(self, card: str) -> str:
        """Return the text of a card."""
        found = re.search(rf'aria-label="{card}".*?</section>', self.visitor.get("/").text, re.DOTALL)
        return " ".join(html.unescape(re.sub(r"<[^>]*>", " ", found[0].partition(">")[2])).split()) if found else ""

    def pages(self, title: str) -> list[str]:
        return [each["message"] for each in self.pager.received if f"{title} " in f"{each['title']} "]

    def wait_for_page(
        self, rule: str, cause: str, meanwhile: Callable[[], object] = lambda: None, timeout_s: float = WAIT_S
    ) -> None:
        def is_paged() -> bool:
            meanwhile()
            return any(cause in message for message in self.pages(f"CRITICAL: {rule}"))

        wait_until(is_paged, f"a page of {rule} says {cause!r}", timeout_s)

    def wait_for_first_problem(self, cause: str, meanwhile: Callable[[], object] = lambda: None) -> None:
        """Wait until the first problem in `status` and on the overview is critical and names the cause."""

        def is_first(text: str, before: str, after: str) -> bool:
            meanwhile()
            print(text[:600])  # noqa: T201 - shown if the drill fails
            found = re.match(rf"{before}(.*?)(?:{after}|$)", text)
            return found is not None and cause in found[1]

        wait_until(lambda: is_first(self.clusterctl("status"), "critical: ", " critical: | warning: "), cause)
        wait_until(lambda: is_first(self.overview("Health"), r".*? attention .*?✕ critical ", " Next: "), cause)

    def wait_until_well(self) -> None:
        """Wait until no problem is left. Successful work is the evidence that ends an alert about errors."""

        def is_well() -> bool:
            if problems := own_problems(self.client):
                print(problems)  # noqa: T201
                self.client.tasks.submit("ask", {}).wait(WAIT_S)
            return not problems

        wait_until(is_well, "the status shows no problem")


@contextmanager
def operate(directory: Path, factor: int, *, masters: int = 1) -> Iterator[Operator]:
    """Start two workers that serve the pool "gpt", and the autoscaled pool "batch". Time runs `factor` times faster."""

    def configure(config: ClusterConfig) -> ClusterConfig:
        config = speed_up.fast_config(config, factor)
        return replace(
            config,
            alerts=replace(config.alerts, channels=(ChannelSettings("pagerduty", pager.url),)),
            llm=replace(config.llm, base_url=f"http://127.0.0.1:{provider.server_port}/v1"),
            placement=replace(config.placement, shards=4),
            provisioner=ProvisionerSettings(app=f"{APPS}:batch"),
            scaling=ScalingSettings((PoolScalingSettings("batch", instances_min=0, instances_max=2),)),
            workers=tuple(replace(worker, app=f"{APPS}:app") for worker in config.workers),
        )

    (site := directory / "site").mkdir()
    if factor > 1:
        (site / "sitecustomize.py").write_text(speed_up.site_module(factor))
    with (
        pytest.MonkeyPatch.context() as patch,
        Provider() as provider,
        Webhook(directory / "pager") as pager,
        Cluster(directory, masters=masters, workers=2, change=configure) as cluster,
    ):
        patch.setenv("PYTHONPATH", f"{ROOT}{os.pathsep}{site}")
        cluster.start()
        cluster.wait_ready()
        client = cluster.client()
        with running_dashboard(cluster) as address:
            wait_for_instances(cluster)
            wait_until(lambda: client.scaling.set_size("batch", 1), "the pool is sized")
            wait_until(lambda: client.metrics.current("pool").get("batch", {}).get("slots"), "batch has an instance")
            if factor > 1:
                client.alerts.apply([from_proto(records.AlertRule, each) for each in speed_up.fast_rules(factor)])
            visitor = Visitor(f"http://{address}").sign_in(client.tokens.create("reader", role="reader"))
            yield Operator(cluster, client, provider, pager, visitor)
