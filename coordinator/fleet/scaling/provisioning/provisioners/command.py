"""Run instances on any platform, through three commands that the operator supplies."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

import psutil

from coordinator.common.runtime.files import make_private_directory
from coordinator.common.runtime.local_instances import DIRECTORY
from coordinator.fleet.scaling.provisioning.provisioners.interface import (
    CALL_TIMEOUT_S,
    PoolScope,
    ProvisionerError,
    inherited_environment,
)

OUTPUT_BYTES_MAX = 1 << 20


class CommandProvisioner:
    """Manages instances by running the operator's start, stop and list commands, without a shell.

    The commands' inputs are environment variables, which other users cannot read.
    """

    def __init__(self, scope: PoolScope) -> None:
        self._scope = scope

    def start(self, instance_id: str, environment: Mapping[str, str]) -> None:
        self._run("start_command", environment, self._scope.settings.start_timeout_s)

    def stop(self, instance_id: str) -> None:
        timeout_s = self._scope.settings.start_timeout_s + self._scope.stop_timeout_s
        self._run("stop_command", {"WORKER_AGENT_ID": instance_id}, timeout_s)

    def list(self) -> Mapping[str, str]:
        lines = map(str.split, self._run("list_command", {}, CALL_TIMEOUT_S).splitlines())
        return {words[0]: "exited" if words[1:2] == ["exited"] else "" for words in lines if words}

    def _run(self, option: str, variables: Mapping[str, str], timeout_s: float) -> str:
        """Run one of the commands and return its standard output."""
        scope = self._scope
        common = {**dict(scope.settings.environment), "WORKER_AGENT_POOL": scope.pool, "CLUSTER_ID": scope.cluster_id}
        # A pipe would stay open for as long as a worker that the command leaves in the background.
        with tempfile.TemporaryFile() as output, tempfile.TemporaryFile() as errors:
            try:
                process = subprocess.Popen(
                    getattr(scope.settings, option),
                    env={**inherited_environment(), **common, **variables},
                    stdin=subprocess.DEVNULL,
                    stdout=output,
                    stderr=errors,
                    start_new_session=True,
                )
            except OSError as error:
                raise ProvisionerError(f"cannot run {option}: {error.strerror}; check the program's path") from None
            if problem := _wait(process, timeout_s):
                # The output may contain secrets, so it goes to a private file.
                path = Path(scope.config.data_directory, DIRECTORY, scope.pool, f"{option}.stderr")
                make_private_directory(path.parent)
                errors.seek(0)
                path.write_bytes(errors.read(OUTPUT_BYTES_MAX))
                raise ProvisionerError(f"{option} {problem}; see {path}")
            output.seek(0)
            return output.read(OUTPUT_BYTES_MAX).decode(errors="replace")


def _wait(process: subprocess.Popen[bytes], timeout_s: float) -> str:
    """Wait for a command, or kill it after the timeout. Return how it failed, or "" if it succeeded."""
    try:
        status = process.wait(timeout_s)
    except subprocess.TimeoutExpired:
        if sys.platform == "win32":
            with suppress(psutil.Error):
                for child in psutil.Process(process.pid).children(recursive=True):
                    with suppress(psutil.Error):
                        child.kill()
            process.kill()
        else:
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()
        return f"timed out after {timeout_s:g} s"
    return f"exited with status {status}" if status else ""
