"""Where a worker gets each version of its app from: a directory, an environment file, and the [llm] settings."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from dataclasses import replace

from coordinator.common.config.env_file import EnvironmentFile
from coordinator.common.config.environment import PREFIX
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model.errors import ConfigError
from coordinator.common.runtime.files import named_working_directory
from worker_agent.process.environment import without_secrets
from worker_agent.protocol.settings import SdkSettings
from worker_agent.tasks.executor.process import AppEnvironment

LLM_PREFIX = f"{PREFIX}LLM__"

LoadConfig = Callable[[Mapping[str, str]], ClusterConfig]
"""Reads the worker's configuration again, with the overrides in an environment."""


class AppSource:
    """Create it when the worker starts."""

    def __init__(self, sdk: SdkSettings, env_file: EnvironmentFile | None, load_config: LoadConfig | None) -> None:
        self.env_file = env_file
        self.directory = named_working_directory()
        """A path, because a deployment may put another directory there, or point a link in it at a new release."""
        self._sdk = sdk
        self._load_config = load_config
        self._first_overrides = _worker_overrides(os.environ)

    def read(self) -> AppEnvironment:
        """Return the environment for the first version. Blocks, and raises ConfigError."""
        return AppEnvironment(self._find_directory(), without_secrets(self._read_variables()), self._sdk)

    def read_for_reload(self) -> AppEnvironment:
        """Return the environment for a new version, with [llm] as it is now. Blocks, and raises CoordinatorError."""
        directory = self._find_directory()
        variables = self._read_variables()
        overrides = _worker_overrides(variables)
        names = overrides.keys() | self._first_overrides.keys()
        needs_restart = sorted(name for name in names if overrides.get(name) != self._first_overrides.get(name))
        try:
            llm = self._load_config(variables).llm if self._load_config else self._sdk.llm
        except OSError as error:
            raise ConfigError([f"cannot read the configuration: {error}"]) from None
        if _resolve(llm.api_key_file) != _resolve(self._sdk.llm.api_key_file):
            # Sandboxes are kept only from the file that the worker started with. Applying the rest of the section
            # could send the old key to a new server.
            raise ConfigError(
                ["llm.api_key_file names another file, which needs a restart; or put the key in the old one"]
            )
        return AppEnvironment(
            directory=directory,
            variables=without_secrets(variables),
            sdk=replace(self._sdk, llm=llm),
            needs_restart=tuple(needs_restart),
        )

    def _find_directory(self) -> str:
        directory = os.path.realpath(self.directory)
        if not os.path.isdir(directory):
            raise ConfigError([f"the app's directory {self.directory} is gone; restore it"])
        return directory

    def _read_variables(self) -> Mapping[str, str]:
        return self.env_file.read_environment() if self.env_file else os.environ


def _resolve(path: str) -> str:
    return os.path.realpath(path) if path else ""


def _worker_overrides(variables: Mapping[str, str]) -> dict[str, str]:
    """Return the overrides of the configuration that only a restart applies."""
    overrides = {name.upper(): value for name, value in variables.items()}
    return {
        name: value for name, value in overrides.items() if name.startswith(PREFIX) and not name.startswith(LLM_PREFIX)
    }
