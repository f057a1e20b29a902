"""The settings that the daemon gives a handler process."""

from __future__ import annotations

from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple, Self

from coordinator.common.config.sdk import (
    BrowserSettings,
    CacheSettings,
    LlmSettings,
    SandboxSettings,
    WorkspaceSettings,
)

if TYPE_CHECKING:
    from coordinator.common.config.settings import ClusterConfig


@dataclass(frozen=True)
class SdkSettings:
    """The configuration that `ctx` needs. It holds secrets, so the worker sends it over the private channel."""

    cluster_name: str
    directory: str
    """Where handlers may keep files on this worker."""
    llm: LlmSettings
    cache: CacheSettings
    browser: BrowserSettings
    workspace: WorkspaceSettings
    sandbox: SandboxSettings
    hash_seed: int
    is_development: bool = False
    """Whether the app runs in `AppTester` or `clusterctl dev`, which warn about writes that could conflict."""

    @classmethod
    def from_config(cls, config: ClusterConfig, directory: Path, *, is_development: bool = False) -> Self:
        """Select the settings for handlers that keep their files in `directory`.

        All paths become absolute, because handlers may run in another directory than the worker.
        """
        browser = config.browser
        if browser.executable:
            browser = replace(browser, executable=str(Path(browser.executable).absolute()))
        return cls(
            cluster_name=config.name,
            directory=str(directory.absolute()),
            llm=config.llm,
            cache=config.cache,
            browser=browser,
            workspace=config.workspace,
            sandbox=config.sandbox,
            hash_seed=config.tasks.hash_seed,
            is_development=is_development,
        )


class CacheTuning(NamedTuple):
    """Trades CPU time and memory for less network and disk traffic. Processes may differ in their tuning."""

    compress: bool = False
    """Compress the values sent to Redis and PostgreSQL."""
    memory_factor: int = 1
    """Multiplies `cache.memory_entries_max`."""
    write_behind: bool = False
    """Write to the lower tiers in the background. Invalidation stays synchronous."""
