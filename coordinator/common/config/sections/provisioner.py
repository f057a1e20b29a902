"""The [provisioner] and [provisioners.POOL] sections of cluster.toml."""

from dataclasses import dataclass, field
from typing import Annotated, Literal

from coordinator.common.config.diagnostics import Report
from coordinator.common.config.toml import KeyPath
from coordinator.common.model.options import IMPORT_PATH, Range, StringMap, TableName, check_command

_COMMANDS = ["start_command", "stop_command", "list_command"]


@dataclass(frozen=True, slots=True)
class ProvisionerSettings:
    """How the instances of autoscaled pools are started. [provisioner] holds the defaults; a [provisioners.POOL] table
    overrides them for one pool. See tools/docs/scale/autoscaling.md."""

    pool: Annotated[str, TableName()] = ""
    kind: Literal["local", "kubernetes", "docker", "command", "windows-service"] = "local"
    """The platform. "local" starts processes on the leader's machine."""
    app: Annotated[str, IMPORT_PATH] = ""
    """The application to run; empty for the one that the pool's other workers run, or else worker.app."""
    environment: StringMap = field(default=(), repr=False)
    """Extra environment variables of each instance."""
    start_timeout_s: Annotated[float, Range(1, 3600)] = 180.0
    """An instance that is not ready after this long has failed to start. This is also its join token's lifetime."""
    image: str = ""
    """Kubernetes and Docker: an image that contains worker-agent and the application."""
    namespace: str = ""
    """Kubernetes: where to create pods; empty for the master's own namespace."""
    pod_template: str = ""
    """Kubernetes: the name of a PodTemplate whose first container is the worker; empty for a minimal pod."""
    network: str = ""
    """Docker: the network to attach containers to; empty for the default bridge."""
    start_command: tuple[str, ...] = field(default=(), repr=False)
    """For kind "command": starts worker-agent on some machine, passes on CLUSTER_JOIN_TOKEN and its own
    WORKER_AGENT_* and CLUSTER__* variables, and exits."""
    stop_command: tuple[str, ...] = field(default=(), repr=False)
    """For kind "command": removes the instance $WORKER_AGENT_ID."""
    list_command: tuple[str, ...] = field(default=(), repr=False)
    """For kind "command": prints the id of each instance of $WORKER_AGENT_POOL, one per line."""

    def check(self, report: Report, path: KeyPath) -> None:
        """Require the options that the platform needs, and check the commands."""
        for key in _COMMANDS:
            if message := check_command(getattr(self, key)):
                report.reject((*path, key), message)
        required = {
            "kubernetes": [] if self.pod_template else ["image"],
            "docker": ["image"],
            "command": _COMMANDS,
        }
        if missing := [name for name in required.get(self.kind, []) if not getattr(self, name)]:
            report.reject((*path, "kind"), f"needs more options; set {', '.join(missing)}")


@dataclass(frozen=True, slots=True)
class ShardProvisionerSettings:
    """How the leader starts a worker with shards, if [scaling.shards] allows one. Give all masters the same table.
    See tools/docs/scale/autoscaling.md."""

    start_command: tuple[str, ...] = field(default=(), repr=False)
    """Starts worker-agent as a service on a separate machine with a persistent disk, passes on CLUSTER_JOIN_TOKEN and
    its own WORKER_AGENT_* variables, and exits. It runs without a shell."""
    start_timeout_s: Annotated[float, Range(1, 3600)] = 600.0
    """A worker that has not joined after this long has failed to start. This is also its join token's lifetime."""

    def check(self, report: Report, path: KeyPath) -> None:
        """Check the command."""
        if message := check_command(self.start_command):
            report.reject((*path, "start_command"), message)
