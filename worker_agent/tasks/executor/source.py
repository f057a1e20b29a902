"""Where a worker gets each version of its app from: a directory, and an environment file."""

from __future__ import annotations

import os
from dataclasses import dataclass, field

from coordinator.common.config.env_file import EnvironmentFile
from coordinator.common.model.errors import ConfigError
from coordinator.common.runtime.files import named_working_directory
from worker_agent.process.environment import read_app_environment


@dataclass(frozen=True)
class AppEnvironment:
    """What all processes of one version start with, even if the links and files change afterwards."""

    directory: str
    variables: dict[str, str] = field(repr=False)


class AppSource:
    """Create it when the worker starts."""

    def __init__(self, env_file: EnvironmentFile | None) -> None:
        self.env_file = env_file
        self.directory = named_working_directory()
        """A path, because a deployment may put another directory there, or point a link in it at a new release."""

    def read(self) -> AppEnvironment:
        """Return the environment for a new version. Blocks, and raises ConfigError."""
        directory = os.path.realpath(self.directory)
        if not os.path.isdir(directory):
            raise ConfigError([f"the app's directory {self.directory} is gone; restore it"])
        return AppEnvironment(directory, read_app_environment(self.env_file))
