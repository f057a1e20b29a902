"""How an instance on a master's machine gets its configuration.

It reads the machine's files itself, when it starts and for each version of the app, as the machine's worker does. The
master's own values are as old as its process. The masters only set the instance's identity and minimum security.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from pydantic import TypeAdapter, ValidationError

from coordinator.api.v1.enrolment_types_pb2 import WorkerConstraints
from coordinator.common.config.addresses import is_loopback, is_wildcard, join_address, split_address
from coordinator.common.config.environment import PREFIX
from coordinator.common.config.loader import load, worker_settings
from coordinator.common.config.settings import AUTOMATIC_ADDRESS, ClusterConfig, WorkerSettings
from coordinator.common.model.errors import ConfigError
from coordinator.common.tls.constraints import complete_constraints
from coordinator.features.auth.enrolment.worker_config import protected_like, worker_config

WORKER_PREFIX = f"{PREFIX}WORKER__"


@dataclass(frozen=True, slots=True)
class LocalInstance:
    """Tells a locally started instance where its machine's configuration is. It holds no secrets."""

    config_path: Path | None
    env_path: Path | None
    machine_worker_id: str
    """The id of the worker on the master's machine, or "" if the master knows of none."""
    fixed_names: tuple[str, ...]
    """The names of the environment variables set for this instance and its pool. They override the environment file."""

    def write(self, path: Path) -> None:
        """Save the record. Raises OSError."""
        path.write_bytes(TypeAdapter(LocalInstance).dump_json(self))

    @staticmethod
    def read(path: Path) -> LocalInstance:
        """Load the record. Raises ConfigError or OSError."""
        try:
            return TypeAdapter(LocalInstance).validate_json(path.read_bytes())
        except ValidationError:
            raise ConfigError([f"{path}: is not from this version's provisioner; restart the master"]) from None

    def pool_overrides(self, environment: Mapping[str, str]) -> dict[str, str]:
        """Return the environment variables with which the pool overrides [worker] options.

        Only these can weaken the security settings that the masters ask for.
        """
        return {name: environment[name] for name in self.fixed_names if name.upper().startswith(WORKER_PREFIX)}

    def load_config(self, instance_id: str, joined: ClusterConfig, environment: Mapping[str, str]) -> ClusterConfig:
        """Return the machine's configuration, merged with the one that the masters sent the instance (`joined`).

        Raises ConfigError.
        """
        machine = load(self.config_path, environment)
        certified = complete_constraints(WorkerConstraints(), joined.worker)
        config = worker_config(machine, instance_id, certified)
        settings = protected_like(config.worker, [joined.worker])
        settings = replace(settings, **listening_options(machine, self.machine_worker_id))
        return replace(
            config,
            data_directory=joined.data_directory,
            security=joined.security,
            masters=joined.masters,
            masters_changed=joined.masters_changed,
            worker=settings,
        )


def listening_options(config: ClusterConfig, machine_worker_id: str) -> dict[str, Any]:
    """Return an instance's address and bind options: free ports, on interfaces that the machine's worker allows."""
    worker = worker_settings(config, machine_worker_id) if machine_worker_id else config.worker
    options: dict[str, Any] = {}
    for kind in ("grpc", "http", "gateway"):
        address, bind = _addresses(worker, kind)
        if address and is_wildcard(bind or address):
            # The worker sets no limit. By default, an instance opens only the interface that reaches the masters.
            address, bind = _addresses(config.worker, kind)
        if address and address != AUTOMATIC_ADDRESS and is_loopback(address) and kind != "grpc":
            # "127.0.0.1:0" alone would select the address that reaches the masters.
            bind = bind or address
        options[f"{kind}_address"] = _with_free_port(address)
        options[f"{kind}_bind"] = _with_free_port(bind)
    return options


def _addresses(worker: WorkerSettings, kind: str) -> tuple[str, str]:
    return getattr(worker, f"{kind}_address"), getattr(worker, f"{kind}_bind")


def _with_free_port(address: str) -> str:
    return join_address(split_address(address)[0], 0) if address else ""
