"""The interface that every platform implements."""

from __future__ import annotations

import math
import os
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Protocol

from coordinator.common.config.environment import PREFIX
from coordinator.common.config.machine_files import MachineFiles
from coordinator.common.config.sections.provisioner import ProvisionerSettings
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.feature_list import resolve
from coordinator.common.model.errors import IndefiniteError
from coordinator.fleet.scaling.provisioning.model import pool_label

CALL_TIMEOUT_S = 30.0
KINDS = {
    "local": f"{__package__}.local:LocalProvisioner",
    "kubernetes": f"{__package__}.kubernetes:KubernetesProvisioner",
    "docker": f"{__package__}.docker:DockerProvisioner",
    "command": f"{__package__}.command:CommandProvisioner",
    "windows-service": f"{__package__}.windows:ServiceProvisioner",
}


class ProvisionerError(IndefiniteError):
    """A call to the platform failed. Every role can read the message, so it must not contain secrets."""


@dataclass(frozen=True)
class PoolScope:
    """The pool that a provisioner serves."""

    config: ClusterConfig
    cluster_id: str
    pool: str
    machine: MachineFiles = field(default_factory=MachineFiles)

    @property
    def settings(self) -> ProvisionerSettings:
        """The pool's settings, or the defaults."""
        return next((each for each in self.config.provisioners if each.pool == self.pool), self.config.provisioner)

    @property
    def labels(self) -> dict[str, str]:
        """The pod or container labels that identify the pool's instances.

        They include the cluster id, so that clusters with the same name do not remove each other's instances as
        orphans.
        """
        return {"fleet-coordinator/cluster-id": self.cluster_id, "fleet-coordinator/pool": pool_label(self.pool)}

    @property
    def stop_timeout_s(self) -> int:
        """The time between SIGTERM and SIGKILL. Steps, requests and shutdown hooks each get a grace period."""
        return math.ceil(self.config.worker.step_grace_s + 2 * self.config.worker.stop_grace_s) + 5


class Provisioner(Protocol):
    """Runs the instances of one pool.

    The constructor takes a PoolScope and must not block or fail. The methods run concurrently in threads, may block,
    should time out, and raise ProvisionerError. A new leader creates a new object, which must find the existing
    instances.
    """

    def start(self, instance_id: str, environment: Mapping[str, str]) -> None:
        """Run `worker-agent` with these variables, which include secrets. Do not wait for it or restart it."""

    def stop(self, instance_id: str) -> None:
        """Stop exactly this instance gracefully and release its resources. Succeed if it does not exist."""

    def list(self) -> Mapping[str, str]:
        """Return every instance that holds resources, with why it has exited, or "" if it has not."""


def make_provisioner(scope: PoolScope) -> Provisioner:
    """Create the configured provisioner."""
    provisioner: Provisioner = resolve(KINDS[scope.settings.kind])(scope)
    return provisioner


def inherited_environment() -> dict[str, str]:
    """Return the master's environment without its configuration overrides, which may be secret."""
    return {name: value for name, value in os.environ.items() if not name.upper().startswith(PREFIX)}
