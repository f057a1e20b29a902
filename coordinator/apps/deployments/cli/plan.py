"""Put together the next deployment of an app. Nothing here changes the cluster."""

from __future__ import annotations

import importlib.util
import io
import json
import os
import site
import socket
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path

import psutil
from dotenv import dotenv_values

from coordinator.api import records
from coordinator.api.v1.release_pb2 import AppVariable, Deployment, Release, VariableChange
from coordinator.apps.deployments.archive import find_import_root, hash_of, make_archive
from coordinator.apps.deployments.cli.calls import DeployCalls
from coordinator.apps.deployments.cli.llm_table import LlmTable
from coordinator.apps.deployments.client import GRACE_S
from coordinator.apps.deployments.history import is_deployed
from coordinator.apps.deployments.packing import read_directory
from coordinator.apps.deployments.selection import CannotPack, Reason
from coordinator.apps.deployments.variables import check_variables
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.config.text_files import read_text
from coordinator.common.console.formatting import size
from coordinator.common.console.session import Session
from coordinator.common.model.errors import ConfigError, DefiniteError
from coordinator.common.model.formatting import format_names
from coordinator.common.runtime import lock
from coordinator.common.runtime.sources import FRAMEWORK, SHARED_DATA_DIRECTORIES


@dataclass
class Plan:
    """A deployment that is not current yet."""

    deployment: Deployment = field(repr=False)
    archive: bytes = field(repr=False)
    """Empty for a release without files."""
    origin: str
    """Where its code comes from, in words."""
    ignored: Mapping[str, Reason] = field(default_factory=dict)
    """The paths of the directory that the archive lacks."""
    warnings: Collection[str] = ()
    llm_table: LlmTable = field(default_factory=LlmTable)
    calls_models: bool = True
    """Whether its trial calls the models that it changes."""
    first_worker_id: str = ""
    """The worker to try it on before any other, because its machine has changed."""


def plan_directory(session: Session, current: Deployment, *, left_out: Collection[Path] = ()) -> Plan:
    """Plan a release of the working directory and the configuration's [llm]. Raises CannotPack or ConfigError."""
    app = current.app
    directory = Path.cwd()
    config = session.load_config()
    table = LlmTable.read(session.find_config(), app)
    release = Release(llm=table.applied_to(current.release.llm))
    is_example = app.startswith("worker_agent.")
    if is_example or not find_import_root(directory, app):
        _require_installed(current, directory)
        return Plan(_following(current, release), b"", "the package that is installed on each machine", llm_table=table)
    hidden = list(_hidden_paths(config)) if config else []
    packed = read_directory(directory, left_out=[*left_out, *_cluster_paths(session, config)], hidden=hidden)
    archive = make_archive(packed.files)
    release.archive_hash = hash_of(archive)
    size_bytes = sum(len(file.content) for file in packed.files)
    origin = f"{directory} ({len(packed.files):,} file(s), {size(size_bytes)})"
    return Plan(
        _following(current, release), archive, origin, ignored=packed.ignored, warnings=packed.warnings, llm_table=table
    )


def plan_copy(session: Session, current: Deployment, earlier: Release) -> Plan:
    """Plan to deploy a release again. Raises CoordinatorError."""
    release = Release(
        archive_hash=earlier.archive_hash, llm=earlier.llm, is_removal=earlier.is_removal, copy_of=earlier.number
    )
    archive = session.client(DeployCalls).download(earlier.archive_hash) if earlier.archive_hash else b""
    deployment = _following(current, release)
    deployment.release.pools[:] = earlier.pools
    return Plan(deployment, archive, f"release {earlier.number}")


def plan_current(session: Session, current: Deployment) -> Plan:
    """Plan to keep the code that serves, whatever this machine has. Raises CoordinatorError."""
    if is_deployed(current.release):
        return plan_copy(session, current, current.release)
    return plan_removal(current)


def plan_removal(current: Deployment) -> Plan:
    """Plan the return to each worker's disk. [llm] stays, because a machine may have none of its own."""
    release = Release(is_removal=True, llm=current.release.llm)
    return Plan(_following(current, release), b"", "each worker's disk")


def change_variables(deployment: Deployment, *, pool: str, values: Mapping[str, str], unset: Collection[str]) -> None:
    """Set and remove variables of a pool, or of the app for "". Raises DefiniteError."""
    unknown = set(unset) - {each.name for each in deployment.variables if each.pool == pool}
    if unknown:
        owner = f"pool {pool}" if pool else "the app"
        raise DefiniteError(f"{owner} has no deployed variable {min(unknown)}; see `clusterctl env list`")
    replaced = {*values, *unset}
    variables = [each for each in deployment.variables if each.pool != pool or each.name not in replaced]
    variables += [AppVariable(name=name, pool=pool, value=value) for name, value in values.items()]
    check_variables(variables)
    variables.sort(key=lambda each: (each.pool, each.name))
    deployment.CopyFrom(Deployment(app=deployment.app, release=deployment.release, variables=variables))


def describe_changes(current: Deployment, new: Deployment) -> Iterator[str]:
    """Say what a deployment changes, without any variable's value."""
    if new.release.archive_hash and new.release.archive_hash == current.release.archive_hash:
        yield "the files have not changed"
    old_llm = json.loads(current.release.llm or "{}")
    new_llm = json.loads(new.release.llm or "{}")
    for name in sorted({*old_llm, *new_llm}):
        if name not in new_llm:
            yield f"llm.{name} is no longer set"
        elif old_llm.get(name) != new_llm[name]:
            is_shown = name not in ("base_url", "prices")
            yield f"llm.{name} becomes {json.dumps(new_llm[name])}" if is_shown else f"llm.{name} changes"
    old_values = {label_of(each): each.value for each in current.variables}
    new_values = {label_of(each): each.value for each in new.variables}
    for label in sorted({*old_values, *new_values}):
        if old_values.get(label) != new_values.get(label):
            yield f"variable {label} is {'set' if label in new_values else 'removed'}"


def describe_lost_variables(session: Session, deployment: Deployment) -> str:
    """Name the variables whose values in ./.env will not serve, or return "". The app may call `load_dotenv`."""
    if not deployment.release.archive_hash or deployment.release.copy_of:
        return ""
    try:
        in_file = dotenv_values(stream=io.StringIO(read_text(Path(".env"))), interpolate=False)
    except ConfigError:
        return ""
    deployed = {variable.name: variable.value for variable in deployment.variables}
    names = {name for name, value in in_file.items() if deployed.get(name) != value}
    for instance in session.client(DeployCalls).releases_of(deployment.app).instances:
        names.difference_update(instance.report.machine_variables)
    if not names:
        return ""
    needed = format_names(sorted(names))
    if names <= deployed.keys():  # The file may have a key that has since been rotated.
        return f".env differs from the deployed {needed}; if it is newer, run `clusterctl env set --env-file .env`"
    return f"a release has no .env; to use that file's {needed}, run `clusterctl env set --env-file .env`"


def label_of(variable: AppVariable | records.AppVariable | VariableChange) -> str:
    """Name a variable with its pool."""
    return f"{variable.name} (pool {variable.pool})" if variable.pool else variable.name


def _following(current: Deployment, release: Release) -> Deployment:
    """Complete a release as the successor of the current one, whose variables carry over."""
    release.number = current.release.number + 1
    release.pools[:] = current.release.pools
    release.grace_s = GRACE_S
    release.deployed_from = f"{os.environ.get('SUDO_USER') or psutil.Process().username()}@{socket.gethostname()}"
    return Deployment(app=current.app, release=release, variables=current.variables)


def _require_installed(current: Deployment, directory: Path) -> None:
    """Raise CannotPack unless the app is a library. Otherwise the command has been run in the wrong directory."""
    module = current.app.partition(":")[0]
    problem = f"there is no module {module} in {directory}, nor in its src; run this in the app's directory"
    if current.release.archive_hash:
        raise CannotPack(f"{problem}, or keep the deployed files with `clusterctl releases reload`")
    spec = importlib.util.find_spec(module.partition(".")[0])
    locations = [spec.origin, *(spec.submodule_search_locations or ())] if spec else []
    libraries = (*FRAMEWORK, *site.getsitepackages(), site.getusersitepackages())
    if not any(Path(each).is_relative_to(library) for each in locations if each for library in libraries):
        raise CannotPack(problem)


def _cluster_paths(session: Session, config: ClusterConfig | None) -> Iterator[Path]:
    yield from filter(None, [session.find_config(), session.find_certificates()])
    if config:
        yield Path(config.security.directory)
        # Not the whole data directory, because `data` is also where many apps keep theirs.
        data = Path(config.data_directory)
        yield from (data / name for name in SHARED_DATA_DIRECTORIES)
        yield from (file.parent for file in data.glob(f"*/{lock.FILE_NAME}"))


def _hidden_paths(config: ClusterConfig) -> Iterator[Path]:
    paths = [config.llm.api_key_file]
    paths += [path for worker in (config.worker, *config.workers) for path in worker.hidden_paths]
    paths += [path for job in config.cron.jobs for _, path in job.secret_files]
    return (Path(os.path.expanduser(path)) for path in paths if path)
