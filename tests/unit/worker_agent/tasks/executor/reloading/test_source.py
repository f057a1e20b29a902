"""The environment in which a release starts."""

from contextlib import nullcontext
from pathlib import Path
from unittest.mock import Mock

import pytest

from coordinator.api.v1.release_pb2 import AppVariable, Deployment, Release
from coordinator.common.config.environment import PREFIX
from coordinator.common.config.sdk import LlmSettings
from coordinator.common.config.settings import ClusterConfig, WorkerSettings
from coordinator.common.model.errors import ConfigError
from worker_agent.common.protocol.settings import SdkSettings
from worker_agent.tasks.executor.environment import AppEnvironment
from worker_agent.tasks.executor.reloading.source import AppSource

DEPLOYMENT = Deployment(
    release=Release(pools=["chat", "billing"]),
    variables=[
        AppVariable(name="CHAT_KEY", value="secret", pool="chat"),
        AppVariable(name="BILLING_KEY", value="secret", pool="billing"),
    ],
)


async def open_release(files: Path, *, new_key_file: str = "") -> AppEnvironment:
    """Return the environment on a worker of the pool `chat`."""
    source = AppSource(
        WorkerSettings(app="shop:app", pools=("chat",)),
        SdkSettings.from_config(ClusterConfig(), files),
        store=Mock(use=lambda _: nullcontext(files)),
        env_file=None,
        load_config=lambda _: Mock(llm=LlmSettings(api_key_file=new_key_file)),
    )
    async with source.open(DEPLOYMENT) as environment:
        return environment


async def test_the_app_is_imported_from_the_release(tmp_path: Path) -> None:
    """Its module may be in `src`."""
    (tmp_path / "src").mkdir()
    (tmp_path / "src" / "shop.py").touch()
    environment = await open_release(tmp_path)
    assert environment.release_root == str(tmp_path / "src")


async def test_handlers_get_no_secret_of_the_worker_or_of_another_pool(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The worker itself knows both."""
    monkeypatch.setenv(f"{PREFIX}TOKEN", "secret")
    environment = await open_release(tmp_path)
    assert environment.variables.keys() & {"CHAT_KEY", "BILLING_KEY", f"{PREFIX}TOKEN"} == {"CHAT_KEY"}


async def test_a_reload_cannot_move_the_key_file(tmp_path: Path) -> None:
    """Sandboxes are kept only from the file that the worker started with."""
    with pytest.raises(ConfigError, match="needs a restart"):
        await open_release(tmp_path, new_key_file="other.key")
