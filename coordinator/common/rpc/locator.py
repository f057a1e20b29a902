"""Find a cluster and the credentials for it. Shared by `connect()` and clusterctl.

The configuration file is the first of: the argument, $CLUSTER_CONFIG, ./cluster.toml, this machine's quickstart.
A running quickstart takes precedence over a ./cluster.toml that has no certificates, such as the checkout's example
file. It never overrides a usable file, which would send an operator's commands to the wrong cluster.
If CLUSTER__MASTERS__* variables are set, no file is needed and the quickstart is ignored.

The certificate directory is the first of: the argument, $CLUSTER_CERTIFICATES, the one in the configuration.
"""

from __future__ import annotations

import os
import socket
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from coordinator.common.config.addresses import split_address
from coordinator.common.config.client import check_whole_file, load_client_config
from coordinator.common.config.document import CONFIG_NAME
from coordinator.common.config.environment import CONFIG_VARIABLE, defines_masters
from coordinator.common.model.errors import ConfigError
from coordinator.common.tls.credentials import Credentials, client_credentials, load_credentials

if TYPE_CHECKING:
    from coordinator.common.config.settings import ClusterConfig

QUICKSTART_ADDRESSES = ("127.0.0.1:7101", "127.0.0.1:7102", "127.0.0.1:7103")
CERTIFICATES_VARIABLE = "CLUSTER_CERTIFICATES"
PROBE_TIMEOUT_S = 0.2

StrPath = str | os.PathLike[str]


@dataclass(slots=True)
class ClusterLocator:
    """What the caller specified about a cluster. The methods fill in the rest and raise ConfigError if they cannot."""

    config_path: StrPath | None = None
    addresses: tuple[str, ...] = ()
    certificate_directory: StrPath | None = None
    identity_name: str = ""

    def find_config(self, *, offline: bool = False) -> Path | None:
        """Return the path of the configuration file, or None if there is none.

        Args:
            offline: Always prefer ./cluster.toml to the quickstart. For commands that set up a cluster's files.
        """
        if explicit := _explicit_path(self.config_path, CONFIG_VARIABLE):
            return explicit
        local, quickstart = Path(CONFIG_NAME), quickstart_config()
        names_another_cluster = defines_masters() or (self.addresses and self.find_certificates())
        if names_another_cluster or not quickstart.is_file():
            return local if local.is_file() else None
        if not local.is_file():
            return quickstart
        if offline or self.find_certificates() or not _lacks_certificates(local):
            return local
        return quickstart if _is_running(quickstart) else local

    def load_config(self, *, offline: bool = False) -> ClusterConfig | None:
        """Load the whole configuration from the file of `find_config` or from the environment, if there is one."""
        from coordinator.common.config.loader import load  # Most commands need only `ClientConfig`.

        path = self.find_config(offline=offline)
        return load(path) if path is not None or defines_masters() else None

    def is_quickstart(self) -> bool:
        """Return whether the cluster is that of `clusterctl dev`, in its default directory."""
        return not self.addresses and self.find_config() == quickstart_config()

    def has_cluster(self) -> bool:
        """Return whether a cluster is configured. A stopped quickstart or a file without certificates is none."""
        if self.addresses or defines_masters() or self.find_certificates():
            return True
        path = self.find_config()
        if path is None:
            return False
        return _is_running(path) if self.is_quickstart() else not _lacks_certificates(path)

    def find_certificates(self) -> Path | None:
        """Return the certificate directory given as an argument or in the environment, if any."""
        return _explicit_path(self.certificate_directory, CERTIFICATES_VARIABLE)

    def masters(self) -> tuple[tuple[str, ...], str]:
        """Return the masters' addresses and a description of their source for error messages."""
        if self.addresses:
            return self.addresses, "--address"
        path = self.find_config()
        if path is None and not defines_masters():
            return QUICKSTART_ADDRESSES, "the quickstart's ports, because no configuration was found"
        config = load_client_config(path)
        if not config.masters:
            raise ConfigError([f"{path}: no masters configured; add a [masters.ID] table"])
        return tuple(master.grpc_address for master in config.masters), str(path or "the environment")

    def credentials(self) -> Credentials | None:
        """Load the client's credentials. Return None for a plaintext cluster."""
        directory = self.find_certificates()
        if not (directory is not None and self.addresses) and self._is_configured():
            path = self.find_config()
            config = load_client_config(path)
            if directory is None and path is not None and _lacks_certificates(path):
                # More often than a new cluster, this is the wrong file, such as the checkout's example.
                problem = (
                    f"{path.absolute()} describes a cluster that is not set up here: {config.security.directory} "
                    "does not exist; to use an existing cluster, run this in its directory, "
                    "or pass --config or --certificate-directory; to set up this one, see tools/docs/deploy/by-hand.md"
                )
                raise ConfigError([problem])
            return client_credentials(config, self.identity_name, directory)
        if directory is None:
            raise ConfigError(
                [
                    f"no cluster configuration or client certificate found; set ${CONFIG_VARIABLE} (--config) to the "
                    f"cluster.toml that `clusterctl serve` prints, or ${CERTIFICATES_VARIABLE} "
                    "(--certificate-directory), or start a local cluster with `clusterctl dev`"
                ]
            )
        return load_credentials(directory, self.identity_name)

    def _is_configured(self) -> bool:
        return defines_masters() or self.find_config() is not None


def state_directory() -> Path:
    """Return the default directory for clusters and workers started on this machine."""
    return Path(os.environ.get("XDG_STATE_HOME") or os.path.expanduser("~/.local/state")) / "coordinator"


def quickstart_config() -> Path:
    """Return the path of the quickstart's configuration in its default directory."""
    return state_directory() / "quickstart" / CONFIG_NAME


def _explicit_path(argument: StrPath | None, variable: str) -> Path | None:
    path = argument or os.environ.get(variable)
    return Path(os.path.expanduser(path)) if path else None


def _lacks_certificates(config_path: Path) -> bool:
    security = load_client_config(config_path).security
    if security.mode == "plaintext" or os.path.exists(security.directory):
        return False
    # A mistake in the file must not send an operator's commands to the quickstart.
    check_whole_file(config_path)
    return True


def _is_running(config_path: Path) -> bool:
    for master in load_client_config(config_path).masters:
        with suppress(OSError), socket.create_connection(split_address(master.grpc_address), PROBE_TIMEOUT_S):
            return True
    return False
