"""A forked handler process behaves like a newly started one. The supervisor is real, and needs no cluster."""

from __future__ import annotations

import asyncio
import json
import os
import signal
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import psutil
import pytest

from coordinator.api.v1.release_pb2 import AppReport, Deployment
from coordinator.common.config.settings import ClusterConfig, WorkerSettings
from coordinator.common.model.errors import ConfigError
from coordinator.common.runtime.processes import is_alive
from coordinator.common.runtime.sources import RELEASE_VARIABLE
from tests.support.handlers import fork_servers_of, handlers_of
from tests.support.waiting import eventually
from worker_agent.base.process.child import has_pidfds
from worker_agent.base.process.confinement.plan import Confinement, plan_confinement
from worker_agent.base.process.finder import find_runs
from worker_agent.common.protocol.settings import SdkSettings
from worker_agent.tasks.executor.environment import AppEnvironment
from worker_agent.tasks.executor.processes.process import HandlerProcess
from worker_agent.tasks.executor.processes.supervisor import Supervisor

pytestmark = pytest.mark.skipif(not has_pidfds(), reason="only Linux forks handler processes")

LIBRARY = """
import os, random, tempfile
IMPORTED_BY = os.getpid()
WORD = os.environ.get("WORD", "one")
tempfile.gettempdir()
"""
APP = """
import library
import json, os, random, sys, tempfile
from worker_agent import App

app = App()

@app.task
async def nothing(ctx):
    pass

def can_open(path, mode="rb"):
    try:
        open(path, mode).close()
    except OSError:
        return False
    return True

facts = {
    "pid": os.getpid(),
    "parent": os.getppid(),
    "importer": library.IMPORTED_BY,
    "word": library.WORD,
    "random": sys.modules.get("numpy.random", random).random(),
    "input": os.readlink("/proc/self/fd/0"),
    "reaches_parent": can_open(f"/proc/{os.getppid()}/mem"),
    "reads_secret": can_open("../secret"),
    "changes_code": can_open(__file__, "ab"),
}
with open(os.path.join(tempfile.gettempdir(), "facts"), "w") as file:
    json.dump(facts, file)
"""


class Site:
    """An app, its library and a secret."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.save("site-packages/library.py", LIBRARY)
        self.save("project/mine.py", APP)
        self.save("secret", "old")
        self._config = ClusterConfig(data_directory=str(root / "data"))
        self._settings = WorkerSettings(id="w1", app="mine:app", hidden_paths=(str(root / "secret"),))
        self.confinement = plan_confinement(self._config, self._settings, None, root / "data/_apps/w1")

    def save(self, name: str, text: str) -> None:
        """Replace a file, as editors and installers do."""
        path = self.root / name
        path.parent.mkdir(exist_ok=True)
        path.with_suffix(".new").write_text(text)
        path.with_suffix(".new").replace(path)

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        others = set(fork_servers_of(os.getpid()))
        self.supervisor = Supervisor(
            settings=self._settings, recorded=Mock(), on_change=Mock(), confinement=self.confinement, isolated_max=4
        )
        self.supervisor.open()
        try:
            yield
        finally:
            await self.supervisor.close()
        assert set(fork_servers_of(os.getpid())) <= others

    async def deploy(self, **variables: str) -> Any:
        """Switch to what is on the disk, and return the facts of its process."""
        inherited = {name: value for name, value in os.environ.items() if name.startswith("PYTHON")}
        environment = AppEnvironment(
            directory=str(self.root / "project"),
            variables=inherited | {"PYTHONPATH": str(self.root / "site-packages"), **variables},
            sdk=SdkSettings.from_config(self._config, self.root / "data/_apps/w1"),
            deployment=Deployment(),
            report=AppReport(),
        )
        with self.supervisor.candidate(environment) as candidate:
            await candidate.load()
            await candidate.start({"default": 0})
            self.supervisor.switch(candidate, grace_s=0)
        return facts_of(await self.supervisor.pick("default"))


def facts_of(process: HandlerProcess) -> Any:
    return json.loads(Path(process.temporary, "facts").read_text())


@pytest.fixture
def site(tmp_path: Path) -> Site:
    return Site(tmp_path)


async def test_processes_and_versions_share_their_libraries_and_nothing_else(site: Site) -> None:
    """Each has its own random numbers, directory, session, id and exit status."""
    async with site.running():
        first = await site.deploy()
        process = await site.supervisor.pick_isolated("ann")
        second = facts_of(process)
        assert first["importer"] == second["importer"] == first["parent"]
        assert first["random"] != second["random"]
        assert second["input"] == os.devnull
        assert os.getsid(second["pid"]) == second["pid"]
        assert [each.pid for each in find_runs({process.id})] == [second["pid"]]
        assert psutil.Process(second["pid"]) in handlers_of(os.getpid())
        resident_bytes = sum(psutil.Process(each["pid"]).memory_info().rss for each in (first, second))
        assert site.supervisor.measure_memory().total_bytes < 0.8 * resident_bytes

        os.kill(second["pid"], signal.SIGKILL)
        await process.ended
        assert "ended by SIGKILL" in process.exit_reason
        await eventually("it is reaped", lambda: not psutil.pid_exists(second["pid"]))

        site.save("project/mine.py", f"{APP}os._exit(7)")
        with pytest.raises(ConfigError, match="exit status 7"):
            await site.deploy()
        site.save("release/mine.py", APP)
        released = await site.deploy(**{RELEASE_VARIABLE: str(site.root / "release")})
        assert released["importer"] == first["importer"]


@pytest.mark.full
async def test_a_new_version_gets_what_a_new_interpreter_would_import(site: Site) -> None:
    """The library changes, then its variable, the code before its import, and the module that has its name."""
    async with site.running():
        first_server = psutil.Process((await site.deploy())["parent"])
        site.save("site-packages/library.py", LIBRARY.replace("one", "upgraded"))
        assert (await site.deploy())["word"] == "upgraded"
        await eventually("the unused server exits", lambda: not is_alive(first_server))
        assert (await site.deploy(WORD="deployed"))["word"] == "deployed"
        site.save("project/mine.py", f"import os; os.environ['WORD'] = 'early'{APP}")
        assert (await site.deploy(WORD="deployed"))["word"] == "early"
        site.save("project/mine.py", APP)
        await site.deploy()
        site.save("project/library.py", LIBRARY.replace("one", "vendored"))
        assert (await site.deploy())["word"] == "vendored"


@pytest.mark.full
@pytest.mark.parametrize(
    ("module", "code"),
    [
        ("library", "import _thread, time; _thread.start_new_thread(time.sleep, (999,))"),
        ("library", "import socket; connection = socket.socket()"),
        ("library", "scratch = tempfile.TemporaryDirectory()"),
        ("library", "os.environ['FROM_A_FILE'] = '1'"),
        ("sitecustomize", "import _thread, time; _thread.start_new_thread(time.sleep, (999,))"),
    ],
)
async def test_each_process_imports_what_cannot_be_shared(site: Site, module: str, code: str) -> None:
    """The other libraries are still shared, unless Python's own start is the obstacle."""
    site.save(f"site-packages/{module}.py", LIBRARY + code)
    async with site.running():
        facts = await site.deploy()
        assert facts["importer"] == facts["pid"]
        assert (facts["parent"] == os.getpid()) == (module == "sitecustomize")


@pytest.mark.full
async def test_numpy_is_shared_and_reseeded(site: Site) -> None:
    """Its threads survive a fork, but its generator would repeat itself."""
    site.save("site-packages/library.py", f"{LIBRARY}import numpy.random")
    async with site.running():
        first = await site.deploy()
        second = await site.deploy()
        assert first["importer"] == second["importer"]
        assert first["random"] != second["random"]


@pytest.mark.full
async def test_a_server_that_dies_or_hangs_is_replaced(site: Site) -> None:
    """A dead one's process is retired. A hanging one ends with the reload that waits for it."""
    async with site.running():
        first = await site.deploy()
        old = await site.supervisor.pick("default")
        os.kill(first["parent"], signal.SIGKILL)
        await old.ended
        second = facts_of(await site.supervisor.pick("default"))
        assert second["importer"] == second["parent"] != first["parent"]

        site.save("site-packages/library.py", "import time; open('hangs', 'w').close(); time.sleep(999)")
        hanging = asyncio.create_task(site.deploy())
        await eventually("the import hangs", (site.root / "project/hangs").exists)
        hanging.cancel()
        site.save("site-packages/library.py", LIBRARY)
        await site.deploy()


@pytest.mark.full
@pytest.mark.parametrize("kind", ["mounts", "landlock"])
async def test_confinement_covers_the_server_and_replaced_files(site: Site, kind: str) -> None:
    """An edit of the app needs no new server."""
    if not site.confinement.uses_mounts:
        pytest.skip("needs Landlock and mount namespaces")
    if kind == "landlock":
        options = ("--hide", str(site.root / "secret"), "--confine", "landlock")
        site.confinement = Confinement(options, temporary_root=str(site.root / "data/tmp"))
    async with site.running():
        first = await site.deploy()
        assert not first["reaches_parent"]
        site.save("project/mine.py", APP)
        if kind == "mounts":
            edited = await site.deploy()
            assert edited["parent"] == first["parent"]
            assert not edited["changes_code"]
        site.save("secret", "rotated")
        site.save("release/mine.py", APP)
        released = await site.deploy(**{RELEASE_VARIABLE: str(site.root / "release")})
        assert not released["reads_secret"]
