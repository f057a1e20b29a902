"""Prepare the files and permissions that each kind of service needs.

The functions validate their input, so that a mistake is reported at installation and not in a restart loop. They raise
CoordinatorError or OSError.
"""

from __future__ import annotations

import os
import shutil
import sys
from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path

from coordinator.common.config.loader import load, master_settings, worker_settings
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.config.text_files import read_text
from coordinator.common.model.errors import InvalidRequest
from coordinator.common.runtime import local_instances
from coordinator.common.runtime.files import make_private_directory
from coordinator.common.runtime.windows import acl
from coordinator.common.tls import credentials
from coordinator.common.tls.certificates import Role, ca_files, leaf_files
from coordinator.features.auth.enrolment.join import join_cluster
from coordinator.windows import counters
from coordinator.windows.broker.policy import POLICY_VARIABLE, parse_policy
from coordinator.windows.model import ACCOUNTS, Service, service_name

WORKER = ["-m", "worker_agent.main"]


def new_service(role: str, service_id: str, account: str, environment: dict[str, str]) -> Service:
    """Create a service's directory, and return a definition without arguments."""
    worker_settings(ClusterConfig(), service_id)  # Validates the id, which is used in file names.
    root = Path(os.environ["PROGRAMDATA"], "FleetCoordinator")
    directory = root / service_id
    for path in (root, directory):
        make_private_directory(path)
        # Any user can create a directory in ProgramData before we do, and would then control its contents.
        if acl.owner(path) not in acl.trusted_accounts() or path.resolve().parent != path.parent.resolve():
            raise InvalidRequest(f"{path} is a link or belongs to another user; move it away and install again")
    account = account or ACCOUNTS[role] or rf"NT SERVICE\{service_name(service_id)}"
    # Instances inherit a master's working directory, so it cannot be the master's private one.
    working_directory = sys.prefix if role == "master" else str(directory)
    service = Service(service_id, role, account, [], str(directory), working_directory, environment)
    _give_directory(service, directory)
    return service


def with_app_directory(service: Service, directory: Path) -> Service:
    """Run in the directory that contains the application, and let the service and its instances read it."""
    for sid in {acl.lookup(service.account), acl.NETWORK_SERVICE}:
        acl.grant(directory, sid, acl.READ_AND_EXECUTE)
    return replace(service, working_directory=str(directory))


def for_master(service: Service, config_path: Path) -> Service:
    """Define a master. It gets a copy of the CA key if that is beside its certificate."""
    config = load(config_path)
    master_settings(config, service.id)
    service = _with_config(service, config_path, config, Role.MASTER)
    for name in (service.id, local_instances.DIRECTORY):
        _give_directory(service, Path(config.data_directory, name))
    return replace(service, arguments=["-m", "coordinator.server.main", *service.arguments])


def for_worker(service: Service, config_path: Path) -> Service:
    """Define a worker that has a configuration file and a certificate."""
    config = load(config_path)
    service = _with_config(service, config_path, config, Role.WORKER)
    _give_directory(service, Path(config.data_directory, service.id))
    return _as_worker(service, config, service.arguments)


def for_joining_worker(service: Service, addresses: str, token: str) -> Service:
    """Enrol a worker now, so that the token is never stored and cannot expire before the first start."""
    config = join_cluster(addresses, token, service.id, Path(service.directory))
    return _as_worker(service, config, ["--id", service.id, "--join", addresses, "--dir", service.directory])


def for_broker(service: Service, policy_path: Path) -> Service:
    """Define a broker. The policy is copied into the definition, where only administrators can change it."""
    policy = parse_policy(read_text(policy_path), str(policy_path))
    for client in policy.clients:
        acl.lookup(client)
    arguments = ["-m", f"{__package__}.broker.server", service.role.removesuffix("-broker"), service.directory]
    environment = service.environment | {POLICY_VARIABLE: policy.model_dump_json()}
    return replace(service, arguments=arguments, environment=environment)


def for_counters(service: Service, config_path: Path) -> Service:
    """Register the performance counters and define their publisher, which has a read-only certificate."""
    service = _with_config(service, config_path, load(config_path), Role.READER)
    counters.run_script("Register")
    return replace(service, arguments=["-m", counters.__name__, str(config_path), service.id])


def _as_worker(service: Service, config: ClusterConfig, arguments: list[str]) -> Service:
    # Steps, requests and shutdown hooks each get a grace period, in addition to the handoff.
    worker = worker_settings(config, service.id)
    timeout_s = service.stop_timeout_s + round(worker.step_grace_s + 2 * worker.stop_grace_s)
    return replace(service, arguments=[*WORKER, *arguments], stop_timeout_s=timeout_s)


def _with_config(service: Service, path: Path, config: ClusterConfig, role: Role) -> Service:
    """Let the service read the configuration, and give it a copy of its own certificate, which it can renew."""
    own, source = Path(service.directory, "certificates"), Path(config.security.directory)
    if config.security.mode != credentials.PLAINTEXT:
        files = leaf_files(source, role, service.id)
        if not leaf_files(own, role, service.id).key.exists():
            credentials.load(files, role=role, identifier=service.id)
        _copy_newer([files.certificate, files.key], own)
        _copy_newer(ca_files(source) if role is Role.MASTER else [files.ca], own)
    acl.grant(path, acl.lookup(service.account), acl.READ_AND_EXECUTE)
    environment = service.environment | {"CLUSTER__SECURITY__DIRECTORY": str(own)}
    return replace(service, arguments=["--config", str(path), "--id", service.id], environment=environment)


def _copy_newer(paths: Iterable[Path], directory: Path) -> None:
    """Copy a certificate and its key together, unless the service has renewed them since."""
    make_private_directory(directory)
    pairs = [(path, directory / path.name) for path in paths if path.exists()]
    if all(not copy.exists() or copy.stat().st_mtime < path.stat().st_mtime for path, copy in pairs):
        for path, copy in pairs:
            copy.unlink(missing_ok=True)  # The service could have replaced it with a link.
            shutil.copyfile(path, copy)


def _give_directory(service: Service, directory: Path) -> None:
    make_private_directory(directory)
    acl.grant(directory, acl.lookup(service.account), acl.FULL_CONTROL)
