"""Run the operator's command that starts a worker with shards."""

from __future__ import annotations

import subprocess
from dataclasses import replace
from pathlib import Path

from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model.errors import ConfigError
from coordinator.common.runtime.files import make_private_directory
from coordinator.common.runtime.join_token import JOIN_TOKEN_VARIABLE
from coordinator.features.auth.enrolment.signing import read_ca_hash
from coordinator.features.auth.enrolment.token import JoinToken
from coordinator.fleet.scaling.provisioning.provisioners.interface import inherited_environment

LOG_DIRECTORY = "_shard_workers"


class StartCommand:
    """One run of `shard_provisioner.start_command`, which starts a worker with shards.

    The process is never killed, because a command that seems to hang may have the worker as its child.
    """

    def __init__(self, config: ClusterConfig, *, master_id: str, worker_id: str) -> None:
        self._config = config
        self._master_id = master_id
        self._worker_id = worker_id
        # The output may have secrets, and every role can read an error.
        self._log = Path(config.data_directory, LOG_DIRECTORY, f"{worker_id}.log")
        self._process: subprocess.Popen[bytes] | None = None
        self._launch_error = ""

    def launch(self, token: JoinToken, cluster_id: str) -> None:
        """Start the command without waiting for it. Blocks on the disk. A failure shows in `poll_error`."""
        try:
            variables = {
                "CLUSTER_ID": cluster_id,
                "WORKER_AGENT_ID": self._worker_id,
                "WORKER_AGENT_JOIN": ",".join(each.http_address for each in self._config.masters),
                JOIN_TOKEN_VARIABLE: replace(token, ca_hash=read_ca_hash(self._config)).encode(),
            }
            make_private_directory(self._log.parent)
            with self._log.open("wb") as log:
                self._process = subprocess.Popen(
                    self._config.shard_provisioner.start_command,
                    env=inherited_environment() | variables,
                    stdin=subprocess.DEVNULL,
                    stdout=log,
                    stderr=log,
                    start_new_session=True,
                )
        except (ConfigError, OSError) as error:
            self._launch_error = f"{self._master_id} cannot run start_command: {error}"

    def poll_error(self) -> str:
        """Return how the command has failed, or "" if it is running or has succeeded."""
        status = self._process.poll() if self._process else None
        if status:
            return f"start_command exited with status {status} (see {self._log} on {self._master_id})"
        return self._launch_error
