"""Run instances as processes on the leader's machine.

Each instance has the directory DATA_DIRECTORY/_instances/POOL/ID, with ID.log beside it. The directory is on the
process's command line. Any master that shares the data directory can therefore adopt the process, and a reused process
id is never mistaken for it.
"""

from __future__ import annotations

import os
import subprocess
import sys
import threading
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

import psutil

from coordinator.common.runtime.files import make_private_directory, remove_tree
from coordinator.common.runtime.local_instances import ARGUMENTS, DIRECTORY, find_processes, terminate
from coordinator.common.runtime.processes import is_alive
from coordinator.features.auth.enrolment.local_instance import LocalInstance
from coordinator.fleet.scaling.provisioning.provisioners.interface import PoolScope

LOGS_KEPT = 20
"""How many log files of removed instances are kept per pool."""


class LocalProvisioner:
    """Starts processes that outlive the master. They inherit its working directory and Python installation."""

    def __init__(self, scope: PoolScope) -> None:
        self._scope = scope
        self._lock = threading.Lock()
        """Keeps `list` from seeing a directory whose process is about to start."""
        self._processes: dict[Path, psutil.Process] = {}

    @property
    def _root(self) -> Path:
        return Path(self._scope.config.data_directory).resolve() / DIRECTORY / self._scope.pool

    def start(self, instance_id: str, environment: Mapping[str, str]) -> None:
        directory = self._root / instance_id
        machine = self._scope.machine
        instance = LocalInstance(
            config_path=machine.config_path,
            env_path=machine.env_file.path if machine.env_file else None,
            machine_worker_id=machine.worker_id,
            fixed_names=tuple(environment),
        )
        record_path = directory / "instance.json"
        # Leave out what the master has from the environment file, or a removed line would live on.
        inherited = machine.env_file.inherited if machine.env_file else os.environ
        with self._lock:
            make_private_directory(self._root)
            directory.mkdir()
            instance.write(record_path)
            with open(f"{directory}.log", "ab") as log:
                child = subprocess.Popen(
                    [sys.executable, "-P", *ARGUMENTS, str(directory)],
                    env={**inherited, **environment, "WORKER_AGENT_LOCAL": str(record_path)},
                    stdin=subprocess.DEVNULL,
                    stdout=log,
                    stderr=subprocess.STDOUT,
                    process_group=None if os.name == "nt" else 0,
                    creationflags=getattr(subprocess, "CREATE_NEW_PROCESS_GROUP", 0),
                )
            self._processes[directory] = psutil.Process(child.pid)
        # Reap the child even if it exits after this master's term.
        threading.Thread(target=child.wait, name="reaper", daemon=True).start()

    def stop(self, instance_id: str) -> None:
        directory = self._root / instance_id
        known = self._processes.get(directory)
        terminate([known] if known else find_processes(directory).values(), self._scope.stop_timeout_s)
        with self._lock, suppress(FileNotFoundError):
            self._processes.pop(directory, None)
            remove_tree(directory)  # Its releases may be read-only.
            logs = [log for log in self._root.glob("*.log") if not log.with_suffix("").exists()]
            for log in sorted(logs, key=os.path.getmtime)[:-LOGS_KEPT]:
                log.unlink()

    def list(self) -> Mapping[str, str]:
        with self._lock:
            directories = {path for path in self._root.glob("*") if path.is_dir()}
            if directories - self._processes.keys():
                self._processes = find_processes(self._root) | self._processes
            running = {path for path, process in self._processes.items() if is_alive(process)}
        # The log may quote the application's secrets, so only name it.
        return {path.name: "" if path in running else f"exited; see {path}.log" for path in directories | running}
