"""One scripted model and one cluster for the tests of all agent frameworks."""

from __future__ import annotations

from collections.abc import Callable, Iterator

import agents
import psutil
import pytest

from coordinator.dev.local_cluster import LocalCluster
from tests.support.app_cluster import app_cluster, wait_for_instances
from tests.support.servers.scripted_model import ScriptedModel, scripted_model


@pytest.fixture(scope="package")
def model() -> Iterator[ScriptedModel]:
    """Run the model that every OpenAI client reaches, in this process and in the cluster."""
    with scripted_model() as server, pytest.MonkeyPatch.context() as patch:
        for name, value in {**server.environment, "OPENAI_AGENTS_DISABLE_TRACING": "1"}.items():
            patch.setenv(name, value)
        yield server


@pytest.fixture(autouse=True)
def offline(model: ScriptedModel) -> None:
    """Point every test at the scripted model, and keep the OpenAI Agents SDK from uploading traces."""
    agents.set_trace_processors([])


@pytest.fixture(scope="package")
def cluster(model: ScriptedModel, tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    """Run two workers with the tasks of `tests.support.apps.frameworks`."""
    with app_cluster(tmp_path_factory.mktemp("frameworks"), "tests.support.apps.frameworks.everything:app") as running:
        yield running


@pytest.fixture
def kill_worker_at(cluster: LocalCluster, model: ScriptedModel) -> Iterator[Callable[[str], None]]:
    """Return a function that waits until a tool is held at a place, kills its worker with SIGKILL, and restarts it."""

    def kill(place: str) -> None:
        model.wait_held(place)
        ancestors = {parent.pid for parent in psutil.Process(model.process_ids[place]).parents()}
        [worker] = [each for each in cluster.worker_ids if cluster.process(each).process_id in ancestors]
        cluster.kill(worker)
        cluster.start([worker])

    yield kill
    cluster.wait_ready()
    wait_for_instances(cluster)
