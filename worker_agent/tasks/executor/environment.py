"""The directory, variables and settings of one version of an app. reloading/source.py reads them."""

from __future__ import annotations

import secrets
from dataclasses import dataclass, field

from coordinator.api.v1.release_pb2 import AppReport, Deployment
from coordinator.common.runtime.sources import RELEASE_VARIABLE
from worker_agent.common.protocol.settings import SdkSettings


@dataclass(frozen=True)
class AppEnvironment:
    """The directory, environment variables and settings with which all processes of one app version start.

    They stay the same even if symlinks or files change afterwards.
    """

    directory: str
    """The worker's working directory, in which processes start.

    Each process changes to its release's directory itself, so that releases can share a fork server.
    """
    variables: dict[str, str] = field(repr=False)
    sdk: SdkSettings = field(repr=False)
    deployment: Deployment = field(repr=False)
    report: AppReport = field(compare=False)
    """The part of the heartbeat's report that names variables: shadowed, machine-only, or needing a restart."""
    is_trial: bool = False
    """Whether the version is started only to check a release or its models. Such processes never get a task."""
    id: str = field(default_factory=secrets.token_hex, compare=False)
    """A random id that is new for each load of the app, even if only its files have changed."""

    @property
    def release_root(self) -> str:
        """The release's directory from which the app is imported; empty if the code does not come from a release."""
        return self.variables.get(RELEASE_VARIABLE, "")
