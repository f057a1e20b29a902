"""Every sample of the README and the guides runs as it is written, and runs again, on `clusterctl dev`."""

import os
import sys
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from coordinator.apps.dev.quickstart import save_directory
from coordinator.client import connect
from coordinator.common.rpc.locator import quickstart_config
from coordinator.local.local_cluster import make_config
from coordinator.local.ports import free_ports
from tests.integration.tools.docs.reader import Reader
from tests.support.samples import PAGES, RUNNABLE, Sample, page_name, read_samples
from tests.support.servers.programs import GRPCURL, require_program
from worker_agent.testing import StandInModel

pytestmark = pytest.mark.full


def samples(page: Path) -> list[Sample]:
    return [each for each in read_samples(page) if not each.reason and not each.runner]


GUIDES = [page for page in PAGES if any(each.language in RUNNABLE for each in samples(page))]
# The pages that use the example agent come first, so that they need no reload.
GUIDES.sort(key=lambda page: any(each.file.endswith(".py") for each in samples(page)))


@pytest.fixture(scope="module")
def running(tmp_path_factory: pytest.TempPathFactory, chromium_binary: Path, bubblewrap: None) -> Iterator[Reader]:
    """A small quickstart on free ports, in a home directory of its own, with the stand-in model.

    It has one worker, because each one imports the app again after every edit.
    """
    home = tmp_path_factory.mktemp("home")
    gateway, critical = (f"127.0.0.1:{port}" for port in free_ports(2))
    config = make_config(1, 1)
    config = replace(
        config,
        placement=replace(config.placement, shards=4, replicas=1),
        browser=replace(config.browser, executable=str(chromium_binary)),
        workers=(replace(config.workers[0], gateway_address=gateway, critical_address=critical),),
    )
    grpcurl = require_program(GRPCURL)
    # The cluster starts its own stand-in. This one is for the reader's commands, such as `clusterctl models check`.
    with pytest.MonkeyPatch.context() as patch, StandInModel() as model:
        for name in [name for name in os.environ if name.startswith(("CLUSTER_", "XDG_STATE_HOME"))]:
            patch.delenv(name)
        variables = model.environment | {
            "HOME": str(home),
            "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}{os.pathsep}{grpcurl.parent}",
            "no_proxy": "*",
            "ORDERS_SECRET": "whsec_c2VjcmV0",
            "GOOGLE_CLIENT_ID": "id",
            "GOOGLE_CLIENT_SECRET": "secret",
            "GITHUB_CLIENT_ID": "id",
            "GITHUB_CLIENT_SECRET": "secret",
            # Only the plugin that the guide installs.
            "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
            "PYTEST_PLUGINS": "pytest_asyncio.plugin",
        }
        for name, value in variables.items():
            patch.setenv(name, value)
        (home / "assistant").mkdir()
        patch.chdir(home / "assistant")
        save_directory(quickstart_config().parent, config)
        master = config.masters[0].grpc_address
        reader = Reader(home, {"127.0.0.1:7501": gateway, "127.0.0.1:7551": critical, "127.0.0.1:7101": master})
        try:
            reader.start()
            yield reader
        finally:
            reader.stop()


@pytest.fixture
def reader(running: Reader) -> Reader:
    """Each page starts without the users of the others."""
    with connect() as cluster:
        for user in ("ann", "bob"):
            cluster.users.erase(user)
    return running


@pytest.mark.parametrize("page", GUIDES, ids=page_name)
def test_a_guide(reader: Reader, page: Path) -> None:
    reader.follow(samples(page), is_first=True)
    reader.follow(samples(page), is_first=False)
