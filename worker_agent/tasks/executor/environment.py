"""The directory, variables and settings of one version of an app. reloading/source.py reads them."""

from __future__ import annotations

import secrets
from dataclasses import dataclass, field

from coordinator.api.v1.release_pb2 import AppReport, Deployment
from coordinator.common.runtime.sources import RELEASE_VARIABLE
from worker_agent.common.protocol.settings import SdkSettings


@dataclass(frozen=True)
class AppEnvironment:
    """What all processes of one version start with, even if the links and files change afterwards."""

    directory: str
    """The worker's. A process leaves it for its release by itself, so that releases can share a fork server."""
    variables: dict[str, str] = field(repr=False)
    sdk: SdkSettings = field(repr=False)
    deployment: Deployment = field(repr=False)
    report: AppReport = field(compare=False)
    """Only the lists of variables."""
    is_trial: bool = False
    """Its processes never get a task."""
    id: str = field(default_factory=secrets.token_hex, compare=False)
    """Differs for each load of the app, even if only its files have changed."""

    @property
    def release_root(self) -> str:
        """Where the app's module is in the release; empty if it comes from the machine."""
        return self.variables.get(RELEASE_VARIABLE, "")
