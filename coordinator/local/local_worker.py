"""A background worker on this machine, as managed by `clusterctl nodes join` and `nodes remove`."""

from __future__ import annotations

import contextlib
import datetime
import json
import os
import subprocess
import time
from dataclasses import replace
from pathlib import Path
from typing import Any

import psutil

from coordinator.common.config.loader import load, render, validate, worker_settings
from coordinator.common.config.settings import ClusterConfig, WorkerSettings
from coordinator.common.config.text_files import read_text
from coordinator.common.rpc.locator import state_directory
from coordinator.common.runtime import signals
from coordinator.common.runtime.endpoints import worker_endpoints
from coordinator.common.runtime.files import read_if_exists, write_durably
from coordinator.common.runtime.processes import is_alive
from coordinator.common.tls.certificates import Role, ca_files, leaf_files
from coordinator.common.tls.provision import has_worker_certificate, issue_worker
from coordinator.local.daemons import STOP_TIMEOUT_S, program, running_with
from coordinator.local.errors import LocalError

JOIN_OPTIONS = ("zone", "weight", "grpc_address", "http_address", "app", "pools", "stateless")
OWNER_MARK = "# Written by `clusterctl nodes join` for worker "
"""Begins the configuration of a joined worker, before its id. It is part of the file's format, so it cannot change."""


def default_directory(worker_id: str) -> Path:
    """Return the directory of a worker that is joined without --dir."""
    return state_directory() / "workers" / worker_id


class LocalWorker:
    """One worker's directory and process."""

    def __init__(self, worker_id: str, directory: Path) -> None:
        self.id = worker_id
        self.directory = directory
        self.config = directory / "cluster.toml"
        self.certificates = directory / "certificates"
        self.data_directory = directory / "data"
        self.log = directory / "worker.log"
        self._operator_file = directory / "operator.json"
        self._app_file = directory / "app-directory"

    def joined_id(self) -> str | None:
        """Return the id of the worker that was joined from this directory, if any."""
        text = read_text(self.config) if self.config.is_file() else ""
        first_line = text.partition("\n")[0]
        if not first_line.startswith(OWNER_MARK):
            return None
        return first_line.removeprefix(OWNER_MARK).removesuffix(".")

    def build_config(self, cluster: ClusterConfig, **options: Any) -> ClusterConfig:
        """Add this worker to the cluster's configuration. Raises ConfigError.

        Each of JOIN_OPTIONS comes from `options` unless it is None, then from the cluster's entry for this worker. If
        there is no entry, it comes from an earlier join, then from the cluster's worker defaults.
        """
        options = {name: value for name, value in options.items() if value is not None}
        workers = {worker.id: worker for worker in cluster.workers}
        if self.id not in workers and self.config.is_file():
            saved = load(self.config)
            for name in JOIN_OPTIONS:
                if (value := getattr(worker_settings(saved, self.id), name)) != getattr(saved.worker, name):
                    options.setdefault(name, value)
        workers[self.id] = replace(worker_settings(cluster, self.id), **options)
        config = replace(
            cluster,
            data_directory=self.data_directory.name,
            alerts=cluster.alerts.without_secrets(),
            security=replace(cluster.security, directory=self.certificates.name),
            workers=tuple(workers[name] for name in sorted(workers)),
        )
        validate(config)
        worker_endpoints(workers[self.id], cluster.masters)  # Fail before anything is written.
        return config

    def save_config(self, config: ClusterConfig) -> None:
        """Write the worker's configuration. Its first line records which worker owns the directory."""
        self.directory.mkdir(parents=True, exist_ok=True)
        header = f"{OWNER_MARK}{self.id}.\n\n"
        write_durably(self.config, (header + render(config)).encode())

    def ensure_certificate(
        self, cluster_name: str, source: Path, settings: WorkerSettings, *, is_member: bool = True
    ) -> None:
        """Keep a valid certificate, or issue one with the CA in `source`. Raises LocalError without the CA key."""
        now = datetime.datetime.now(datetime.UTC)
        key = ca_files(source)[1]
        # Removing a worker revokes its certificate, so replace that of a non-member if possible.
        if not has_worker_certificate(self.certificates, cluster_name, settings, now) or (
            not is_member and key.is_file()
        ):
            if not key.is_file():
                role = "instance" if settings.stateless else "worker"
                certificate = leaf_files(self.certificates, Role.WORKER, self.id).certificate
                raise LocalError(
                    f"cannot issue {certificate} without the CA key {key}; use --join and a token from "
                    f"`clusterctl nodes tokens create --role {role} --id {self.id}`"
                )
            issue_worker(source, cluster_name, settings, now, to=self.certificates)
        if source.resolve() != self.certificates.resolve():
            write_durably(self._operator_file, json.dumps({"certificate_directory": str(source.resolve())}).encode())

    def operator_certificates(self) -> Path | None:
        """Return the certificate directory of the operator who joined this worker, if it was recorded."""
        try:
            return Path(json.loads(self._operator_file.read_bytes())["certificate_directory"])
        except OSError, ValueError, KeyError:
            return None

    def save_app_directory(self) -> None:
        """Record the current directory, from which this and later starts import the app."""
        write_durably(self._app_file, os.fsencode(Path.cwd()))

    def start(self) -> psutil.Process:
        """Start the worker detached, so that it outlives this process and its terminal."""
        app_directory = read_if_exists(self._app_file)
        with open(self.log, "ab") as log:
            process = subprocess.Popen(
                [str(program("worker-agent")), "--config", str(self.config), "--id", self.id],
                cwd=app_directory if app_directory and os.path.isdir(app_directory) else self.directory,
                env={name: value for name, value in os.environ.items() if not name.startswith("WORKER_AGENT_")},
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
                start_new_session=os.name != "nt",
                creationflags=getattr(subprocess, "CREATE_NO_WINDOW", 0),
            )
        process.returncode = 0  # Suppress Popen's warning about a child that is still running.
        return psutil.Process(process.pid)

    def process(self, *other_configs: Path) -> psutil.Process | None:
        """Find the process with this id that uses the worker's own configuration or one of `other_configs`."""
        for config in (self.config, *other_configs):
            for process_id, daemon_id in running_with(config):
                if daemon_id == self.id:
                    with contextlib.suppress(psutil.NoSuchProcess):
                        return psutil.Process(process_id)
        return None


def stop_process(process: psutil.Process) -> bool:
    """Stop a process gracefully. Kill it and return False if it times out. Raises LocalError if not permitted."""
    deadline_s = time.monotonic() + STOP_TIMEOUT_S
    try:
        if is_alive(process):
            signals.send(process.pid)
        while is_alive(process):
            if time.monotonic() > deadline_s:
                process.kill()
                return False
            time.sleep(0.05)
    except psutil.NoSuchProcess:
        pass
    except psutil.AccessDenied, PermissionError:
        raise LocalError(f"not permitted to stop process {process.pid}; run this as the user who started it") from None
    return True
