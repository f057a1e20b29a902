"""Run instances as Windows services on the leader's machine.

The directories are those of the local provisioner. Each is created before its service and removed after it, so they
list every service that may exist.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path

from coordinator.common.runtime.files import make_private_directory, replace_file
from coordinator.common.runtime.local_instances import ARGUMENTS
from coordinator.features.auth.enrolment.local_instance import WORKER_PREFIX, listening_options
from coordinator.fleet.scaling.provisioning.provisioners.interface import ProvisionerError
from coordinator.fleet.scaling.provisioning.provisioners.local import LocalProvisioner
from coordinator.windows.model import ACCOUNTS, LOG_NAME, Service

if os.name == "nt":
    from coordinator.common.runtime.windows import acl
    from coordinator.windows import manager


class ServiceProvisioner(LocalProvisioner):
    """Starts services that run as NetworkService and so cannot read the master's keys."""

    def start(self, instance_id: str, environment: Mapping[str, str]) -> None:
        directory = self._root / instance_id
        # Its account cannot read the master's files, so it gets the configuration from the masters.
        options = listening_options(self._scope.config, self._scope.machine.worker_id)
        defaults = self._scope.config.worker
        overrides = {
            WORKER_PREFIX + name.upper(): value for name, value in options.items() if value != getattr(defaults, name)
        }
        service = Service(
            instance_id,
            role="worker",
            account=ACCOUNTS["worker"],
            arguments=[*ARGUMENTS, str(directory)],
            directory=str(directory),
            working_directory=os.getcwd(),
            environment={**overrides, **environment},
            stop_timeout_s=self._scope.stop_timeout_s,
        )
        with _provisioner_errors(), self._lock:
            make_private_directory(self._root)
            directory.mkdir()
            acl.grant(directory, acl.NETWORK_SERVICE, acl.FULL_CONTROL)
            manager.install(service, restarts=False)  # The reconciler replaces a failed instance.
            manager.start(instance_id)

    def stop(self, instance_id: str) -> None:
        directory = self._root / instance_id
        with _provisioner_errors():
            if directory.exists() and instance_id in manager.states():
                manager.uninstall(instance_id)
            with suppress(FileNotFoundError):
                replace_file(directory / LOG_NAME, Path(f"{directory}.log"))
            super().stop(instance_id)

    def list(self) -> Mapping[str, str]:
        with _provisioner_errors(), self._lock:
            states = manager.states()
            return {
                path.name: f"exited; see {path}.log" if states.get(path.name, "stopped") == "stopped" else ""
                for path in self._root.glob("*")
                if path.is_dir()
            }


@contextmanager
def _provisioner_errors() -> Iterator[None]:
    if os.name != "nt":
        raise ProvisionerError('the "windows-service" provisioner needs masters that run on Windows; use "local"')
    try:
        yield
    except PermissionError as error:
        raise ProvisionerError(f"{error}; install the master with --account LocalSystem") from None
    except OSError as error:
        raise ProvisionerError(str(error)) from None
