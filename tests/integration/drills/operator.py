"""A cluster with a provider and a pager, and the operator who looks at it."""

from __future__ import annotations

import html
import io
import os
import re
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, redirect_stdout
from dataclasses import dataclass, replace
from pathlib import Path

import pytest

from coordinator.api import records
from coordinator.api.conversion import from_proto
from coordinator.apps.dev.dashboard import running_dashboard
from coordinator.cli.main import run
from coordinator.client import ClusterClient
from coordinator.common.config.sections.alerts import ChannelSettings
from coordinator.common.config.sections.provisioner import ProvisionerSettings
from coordinator.common.config.sections.scaling import PoolScalingSettings, ScalingSettings
from coordinator.common.config.settings import ClusterConfig
from coordinator.local.local_cluster import LocalCluster
from tests.support import speed_up
from tests.support.app_cluster import wait_for_instances
from tests.support.cluster import Cluster
from tests.support.dashboard import Visitor
from tests.support.problems import own_problems
from tests.support.servers.notifications import Webhook
from tests.support.waiting import WAIT_S, wait_until
from tools.dev.environment import ROOT
from worker_agent.testing import Hold, HttpError, ModelReply, ModelRequest
from worker_agent.testing.stand_in.model import ServerThread
from worker_agent.testing.stand_in.server import Server

APPS = "tests.support.apps.drills"


class Provider(Server):
    """The stand-in model, which gives every request the same answer."""

    def __init__(self) -> None:
        super().__init__(self._next, context_tokens=10_000_000)
        self.status = 200
        self.headers = {"x-ratelimit-limit-tokens": "1000", "x-ratelimit-remaining-tokens": "900"}
        self._hold: Hold | None = None
        self._thread = ServerThread(self)
        self.url = f"{self._thread.url}/v1"

    def stall(self) -> None:
        """Answer nothing until `recover`."""
        self._hold = Hold()

    def recover(self) -> None:
        """Answer the stalled requests, and later ones."""
        self.status = 200
        if self._hold is not None:
            self._hold.release()

    def close(self) -> None:
        self._thread.stop()

    def _next(self, _: ModelRequest) -> ModelReply | HttpError:
        if self.status != 200:
            return HttpError(self.status, "no")
        return ModelReply("hello", hold=self._hold, input_tokens=30, output_tokens=12)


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
        before, after = r".*? attention .*?✕ critical ", " ✕ critical | ▲ warning | ▸ in progress "
        wait_until(lambda: is_first(self.overview("Health"), before, after), cause)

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
            llm=replace(config.llm, base_url=provider.url),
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
        closing(Provider()) as provider,
        Webhook(directory / "pager") as pager,
        Cluster(directory, masters=masters, workers=2, change=configure) as cluster,
    ):
        patch.setenv("PYTHONPATH", f"{ROOT}{os.pathsep}{site}")
        cluster.start()
        cluster.wait_ready()
        client = cluster.client()
        for log in directory.glob("logs/*.log"):  # Python only prints this, and goes on.
            assert "Error in sitecustomize" not in log.read_text(), f"time is not sped up; see {log}"
        with running_dashboard(cluster) as address:
            wait_for_instances(cluster)
            wait_until(lambda: client.scaling.set_size("batch", 1), "the pool is sized")
            wait_until(lambda: client.metrics.current("pool").get("batch", {}).get("slots"), "batch has an instance")
            if factor > 1:
                client.alerts.apply([from_proto(records.AlertRule, each) for each in speed_up.fast_rules(factor)])
            visitor = Visitor(f"http://{address}").sign_in(client.tokens.create("reader", role="reader"))
            yield Operator(cluster, client, provider, pager, visitor)
