"""Where a worker gets each version of its app from: a release or its disk, its environment file, and [llm]."""

from __future__ import annotations

import os
import re
import sys
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from pathlib import Path

from coordinator.api.v1.release_pb2 import AppReport, Deployment
from coordinator.apps.deployments.archive import find_import_root
from coordinator.apps.deployments.environment import AppSettings, combine, find_shadowed
from coordinator.apps.deployments.variables import variables_of_pools
from coordinator.common.config.env_file import EnvironmentFile, read_env_file
from coordinator.common.config.environment import LLM_PREFIX, PREFIX
from coordinator.common.config.sdk import LlmSettings
from coordinator.common.config.settings import ClusterConfig, WorkerSettings
from coordinator.common.model.errors import ConfigError
from coordinator.common.runtime.files import named_working_directory
from coordinator.common.runtime.sources import RELEASE_VARIABLE
from coordinator.common.runtime.threads import in_thread
from worker_agent.base.process.environment import without_secrets
from worker_agent.common.protocol.settings import SdkSettings
from worker_agent.tasks.executor.environment import AppEnvironment
from worker_agent.tasks.releases.store import ReleaseStore

_DAEMON_VARIABLES = re.compile("WORKER_AGENT_.*|OPTIONS")
"""Matches the variables of an environment file that set the command line of the worker or its systemd unit."""

LoadConfig = Callable[[Mapping[str, str]], ClusterConfig]
"""Reads the worker's configuration again, with the overrides in an environment."""


class AppSource:
    """Builds the `AppEnvironment` of each app version from its deployment and this machine's configuration.

    Create it when the worker starts, because it records the initial working directory and configuration overrides.
    """

    def __init__(
        self,
        settings: WorkerSettings,
        sdk: SdkSettings,
        *,
        store: ReleaseStore,
        env_file: EnvironmentFile | None,
        load_config: LoadConfig | None,
    ) -> None:
        self._settings = settings
        self._sdk = sdk
        self._store = store
        self._env_file = env_file
        self._load_config = load_config
        self._directory = named_working_directory()
        """The worker's working directory, with symlinks unresolved.

        It is resolved at each load, because an operator may replace the directory or repoint a symlink.
        """
        self._first_overrides = _worker_overrides(os.environ)

    @asynccontextmanager
    async def open(self, deployment: Deployment, *, is_first: bool = False) -> AsyncIterator[AppEnvironment]:
        """Yield the environment for a deployment, with the machine's files as they are now. Raises CoordinatorError.

        With `is_first`, the [llm] settings are not read again, because the worker has only just loaded them.
        """
        async with self._store.use(deployment.release.archive_hash) as files:
            yield await in_thread(self._read, deployment, files, is_first)

    def differs_from_disk(self, environment: AppEnvironment) -> bool:
        """Return whether this machine has a copy of the app with other modules than the release. Blocks."""
        if not environment.release_root:
            return False
        release_root = Path(environment.release_root)
        with suppress(OSError):
            roots = (find_import_root(Path(each), self._settings.app) for each in (environment.directory, *sys.path))
            disk_root = next(filter(None, roots), None)
            if disk_root:
                copies = {path: disk_root / path.relative_to(release_root) for path in release_root.rglob("*.py")}
                return any(copy.is_file() and copy.read_bytes() != path.read_bytes() for path, copy in copies.items())
        return False

    def _read(self, deployment: Deployment, files: Path | None, is_first: bool) -> AppEnvironment:
        release = deployment.release
        own = self._env_file.read_environment() if self._env_file else dict(os.environ)
        machine = AppSettings(own, self._sdk.llm if is_first else self._read_llm(own))
        deployed = variables_of_pools(deployment.variables, self._settings.pools or release.pools)
        combined = combine(machine, variables=deployed, llm_json=release.llm)
        variables = without_secrets(combined.variables)
        if files:
            variables[RELEASE_VARIABLE] = str(find_import_root(files, self._settings.app) or files)
        return AppEnvironment(
            directory=self._find_directory(),
            variables=variables,
            sdk=replace(self._sdk, llm=combined.llm),
            deployment=deployment,
            report=self._compare(machine, deployed, combined.llm),
        )

    def _compare(self, machine: AppSettings, deployed: Mapping[str, str], llm: LlmSettings) -> AppReport:
        """Return a report of the machine's variables that are overridden, are not deployed, or need a restart."""
        own = machine.variables
        shadowed = find_shadowed(machine, variables=deployed, llm=llm)
        configured_key = machine.llm.api_key_file or machine.llm.api_key
        if configured_key and deployed.get("OPENAI_API_KEY", configured_key) != configured_key:
            shadowed.append("llm.api_key_file" if machine.llm.api_key_file else "llm.api_key")
        in_file = without_secrets(read_env_file(self._env_file.path)) if self._env_file else {}
        for_app = {name for name in in_file if not _DAEMON_VARIABLES.fullmatch(name)}
        for_app.update(name for provider in machine.providers for name in provider.key_variables if name in own)
        overrides = _worker_overrides(own)
        changed = overrides.items() ^ self._first_overrides.items()
        return AppReport(
            shadowed_variables=shadowed,
            machine_variables=sorted(for_app.difference(deployed)),
            needs_restart=sorted({name for name, _ in changed}),
        )

    def _read_llm(self, variables: Mapping[str, str]) -> LlmSettings:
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
        return llm

    def _find_directory(self) -> str:
        directory = os.path.realpath(self._directory)
        if not os.path.isdir(directory):
            raise ConfigError([f"the worker's working directory {self._directory} is gone; restore it"])
        return directory


def _resolve(path: str) -> str:
    return os.path.realpath(path) if path else ""


def _worker_overrides(variables: Mapping[str, str]) -> dict[str, str]:
    """Return the overrides of the configuration that only a restart applies."""
    overrides = {name.upper(): value for name, value in variables.items()}
    return {
        name: value for name, value in overrides.items() if name.startswith(PREFIX) and not name.startswith(LLM_PREFIX)
    }
