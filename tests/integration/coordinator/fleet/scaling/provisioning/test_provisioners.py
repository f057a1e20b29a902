"""The command provisioner with real commands, and the Docker SDK against a simulated engine."""

from __future__ import annotations

import asyncio
import json
import sys
from pathlib import Path
from typing import Any

import pytest
from aiohttp import test_utils, web

from coordinator.common.config.loader import validate
from coordinator.common.config.sections.provisioner import ProvisionerSettings
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model.errors import ConfigError
from coordinator.fleet.scaling.provisioning.provisioners.interface import (
    PoolScope,
    Provisioner,
    ProvisionerError,
    make_provisioner,
)


def provisioner(directory: Path, cluster_id: str = "c1", **settings: Any) -> Provisioner:
    config = ClusterConfig(data_directory=str(directory), provisioners=(ProvisionerSettings("gpt", **settings),))
    return make_provisioner(PoolScope(config, cluster_id, "gpt"))


def python(code: str) -> tuple[str, ...]:
    return sys.executable, "-Sc", f"import os, sys, time; name = os.getenv('WORKER_AGENT_ID'); {code}"


@pytest.mark.parametrize(("kind", "option"), [("docker", "image"), ("kubernetes", "image"), ("command", "start_")])
def test_incomplete_settings_are_refused(kind: Any, option: str) -> None:
    """The error names the missing option."""
    with pytest.raises(ConfigError, match=f"set {option}"):
        validate(ClusterConfig(provisioners=(ProvisionerSettings("gpt", kind),)))


def test_commands(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The commands receive the id, and the list can report exits."""
    monkeypatch.chdir(tmp_path)
    commands = provisioner(
        tmp_path,
        kind="command",
        start_command=python("os.mkdir(name)"),
        stop_command=python("os.rmdir(name)"),
        list_command=python("print(*os.listdir(), '', 'c exited', sep='\\n')"),
    )
    for name in "ab":
        commands.start(name, {"WORKER_AGENT_ID": name})
    commands.stop("a")
    assert commands.list() == {"b": "", "c": "exited"}


def test_failing_commands(tmp_path: Path) -> None:
    """A hung command is killed, and a failed one's output stays out of the error."""
    commands = provisioner(
        tmp_path,
        kind="command",
        start_timeout_s=0.05,
        start_command=python("time.sleep(600)"),
        stop_command=("no-such-program",),
        list_command=python("sys.exit('hunter2')"),
    )
    with pytest.raises(ProvisionerError, match="start_command timed out"):
        commands.start("a", {})
    with pytest.raises(ProvisionerError, match="cannot run stop_command"):
        commands.stop("a")
    with pytest.raises(ProvisionerError, match="exited with status 1") as error:
        commands.list()
    assert Path(str(error.value).partition("; see ")[2]).read_text() == "hunter2\n"


class Engine:
    """The container calls of the Docker Engine API."""

    def __init__(self) -> None:
        self.containers: dict[str, Any] = {}

    async def handle(self, request: web.BaseRequest) -> web.Response:
        match request.path.removeprefix("/v1.44/containers").split("/")[1:]:
            case ["version"]:
                return web.json_response({"ApiVersion": "1.44"})
            case ["json"]:
                wanted = dict(label.split("=") for label in json.loads(request.query["filters"])["label"])
                return web.json_response([each for each in self.containers.values() if each["Labels"] == wanted])
            case ["create"]:
                name = request.query["name"]
                self.containers[name] = await request.json() | {"Id": name, "Names": [f"/{name}"], "State": "created"}
            case [name, *_] if name not in self.containers:
                return web.json_response({"message": "No such container"}, status=404)
            case [name, "start" | "stop" as action]:
                self.containers[name]["State"] = "running" if action == "start" else "exited"
            case [name] if request.method == "DELETE":
                assert self.containers.pop(name)["State"] == "exited"
        return web.json_response(self.containers.get(name))


async def test_docker(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Containers are labelled, started, and stopped before they are removed."""
    engine = Engine()
    ours, theirs = (provisioner(tmp_path, cluster, kind="docker", image="agent:1") for cluster in ("c1", "c2"))
    async with test_utils.RawTestServer(engine.handle) as server:
        monkeypatch.setenv("DOCKER_HOST", f"tcp://127.0.0.1:{server.port}")
        for owner, name in zip((ours, ours, ours, theirs), "abcd", strict=True):
            await asyncio.to_thread(owner.start, name, {"WORKER_AGENT_ID": name})
        for _ in range(2):
            await asyncio.to_thread(ours.stop, "b")
        engine.containers["c"] |= {"State": "exited", "Status": "Exited (1)"}
        assert await asyncio.to_thread(ours.list) == {"a": "", "c": "Exited (1)"}
    assert [engine.containers["a"][key] for key in ("Image", "State", "Env")] == [
        "agent:1",
        "running",
        ["WORKER_AGENT_ID=a"],
    ]
    with pytest.raises(ProvisionerError, match="DOCKER_HOST"):
        await asyncio.to_thread(ours.list)
