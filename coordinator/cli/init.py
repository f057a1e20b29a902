"""clusterctl init: create the configuration and certificates that the files in tools/deploy expect.

These commands work offline, and never replace an existing CA or configuration.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path

import click
import yaml

from coordinator.common.config.addresses import check_address, is_loopback, join_address
from coordinator.common.config.loader import load, render, validate
from coordinator.common.config.sections.tasks import TaskSettings
from coordinator.common.config.settings import (
    ClusterConfig,
    PlacementSettings,
    StateSettings,
    WorkerSettings,
)
from coordinator.common.console.output import join_lines
from coordinator.common.console.session import Group, Session, pass_session
from coordinator.common.model.errors import ConfigError, InvalidRequest
from coordinator.common.runtime.files import make_private_directory, write_durably
from coordinator.common.tls.certificates import Role, ca_files, leaf_files
from coordinator.common.tls.provision import OPERATOR, ensure, issue_worker
from coordinator.local.machine import MASTER_PORTS, master_at

REPLICAS = 3
RELEASE_PATTERN = r"[a-z]([a-z0-9-]{0,38}[a-z0-9])?"
"""Leaves room for the suffixes that the chart and Kubernetes add to a 63-character name."""

Holder = tuple[Role, str]
ADMIN: Holder = (Role.OPERATOR, OPERATOR)

_directory_argument = click.argument("directory", type=click.Path(file_okay=False, path_type=Path))
_masters_option = click.option(
    "--masters", type=click.Choice(["3", "5"]), default="3", show_default=True, help="Number of masters."
)


class _InitGroup(Group):
    def invoke(self, ctx: click.Context) -> object:
        try:
            return super().invoke(ctx)
        except OSError as error:
            raise InvalidRequest(f"cannot access {error.filename}: {error.strerror}; check DIRECTORY") from None


@click.group(cls=_InitGroup)
def init() -> None:
    """Create the files for a new production cluster.

    DIRECTORY receives the CA key, so keep it private and back it up. Next steps: tools/docs/deploy/machines.md.
    """


@init.command()
@_directory_argument
@click.argument("hosts", nargs=-1, required=True)
@_masters_option
@click.option("--name", default="fleet", show_default=True, help="Cluster name.")
@click.option("--app", default="", metavar="MODULE:APP", help="The application that the workers run.")
@pass_session
def machines(session: Session, directory: Path, hosts: tuple[str, ...], masters: str, name: str, app: str) -> None:
    """Create a configuration, and a bundle of keys for each machine.

    Every host runs a worker, and the first three or five also run a master. Shards have three replicas, and a write
    needs two. The gateways serve HTTPS. Repeating the same command changes nothing.

    \b
    Examples:
      clusterctl init machines ~/prod 10.0.0.1 10.0.0.2 10.0.0.3 --app my_agent:app
    """
    path = directory / "cluster.toml"
    config = _production_config(name, hosts, int(masters), app)
    if path.is_file():
        saved = load(path)
        worker = replace(config.worker, gateway_tls=saved.worker.gateway_tls)
        config = replace(config, tasks=TaskSettings(hash_seed=saved.tasks.hash_seed), worker=worker)
    text = render(config).encode()
    is_repeat = (
        path.is_file()
        and path.read_bytes() == text
        and ca_files(directory / "certificates")[0].exists()
        and all(
            leaf_files(directory / "machines" / host / "worker", Role.WORKER, f"w{number}").certificate.exists()
            for number, host in enumerate(hosts, 1)
        )
    )
    if not is_repeat:
        _create_bundles(directory, config, hosts)
        write_durably(path, text)
    session.show(
        {"config": str(path), "bundles": {host: str(directory / "machines" / host) for host in hosts}},
        lambda: join_lines(
            f"{'Kept' if is_repeat else 'Created'} {path}. "
            f"Copy each bundle in {directory / 'machines'} to its machine, and run there:",
            "  sudo VENV/bin/clusterctl serve install --separate-accounts --bundle BUNDLE",
            "Then run here:",
            f"  clusterctl --config {path} wait",
        ),
    )


@init.command()
@_directory_argument
@_masters_option
@click.option("--name", default="fleet", show_default=True, help="Name of the Helm release, and of the cluster.")
@click.option("--workers", type=click.IntRange(REPLICAS, 200), default=3, show_default=True, help="Number of workers.")
@pass_session
def kubernetes(session: Session, directory: Path, masters: str, name: str, workers: int) -> None:
    """Create the Secrets that the Helm chart needs.

    Run it again with the same directory before you add workers. Existing certificates are kept.

    \b
    Examples:
      clusterctl init kubernetes ~/prod --name fleet --workers 5
    """
    if not re.fullmatch(RELEASE_PATTERN, name):
        advice = "use up to 40 lower-case letters, digits and hyphens"
        raise click.BadParameter(f"{name!r} is not a release name; {advice}", param_hint="--name")
    secrets = []
    for role, count, others in ((Role.MASTER, int(masters), [ADMIN]), (Role.WORKER, workers, [])):
        holders = [(role, f"{name}-{role.value}-{number}") for number in range(count)]
        data = {file: content.decode() for file, content in _issue(directory, name, holders + others).items()}
        metadata = {"name": f"{name}-{role.value}-certificates"}
        secrets.append({"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "stringData": data})
    path = directory / "secrets.yaml"
    write_durably(path, yaml.safe_dump_all(secrets).encode())
    session.show(
        {"secrets": str(path)},
        lambda: join_lines(f"Created {path}. Next, run:", f"  kubectl apply --server-side -f {path}"),
    )


@init.command()
@_directory_argument
@pass_session
def volumes(session: Session, directory: Path) -> None:
    """Put certificates on the volumes of the Compose stack.

    Fills DIRECTORY/ID/certificates for each configured daemon and for the reader "proxy", unless it already has a
    certificate. The CA and the operator's certificate are in DIRECTORY/admin/certificates.

    \b
    Examples:
      clusterctl --config cluster.toml init volumes /volumes
    """
    if (path := session.find_config(offline=True)) is None:
        raise ConfigError(["no configuration found; name one with --config FILE"])
    config = load(path)
    holders = [(Role.MASTER, master.id) for master in config.masters]
    holders += [*((Role.WORKER, worker.id) for worker in config.workers), (Role.READER, "proxy")]
    targets = {holder: directory / holder[1] / "certificates" for holder in holders}
    missing = [holder for holder in holders if not leaf_files(targets[holder], *holder).certificate.exists()]
    ca = ca_files(directory / OPERATOR / "certificates")[0]
    if missing != holders and not ca.exists():
        raise InvalidRequest(f"{ca} is missing, but daemons have certificates; copy authority.* from a master")
    _issue(directory / OPERATOR, config.name, [ADMIN])
    stateless = {(Role.WORKER, worker.id): worker for worker in config.workers if worker.stateless}
    for holder in missing:
        if holder in stateless:
            make_private_directory(targets[holder])
            issue_worker(ca.parent, config.name, stateless[holder], datetime.now(UTC), to=targets[holder])
        else:
            _write_files(targets[holder], _issue(directory / OPERATOR, config.name, [holder]))
    names = [name for _, name in missing]
    session.show({"issued": [*names]}, lambda: f"New certificates: {', '.join(names) or 'none'}.")


def _production_config(name: str, hosts: tuple[str, ...], masters: int, app: str) -> ClusterConfig:
    for host in hosts:
        address = join_address(host, MASTER_PORTS[0])
        if check_address(address) or is_loopback(address):
            raise click.UsageError(f"other machines cannot connect to {host!r}; use a name or address without a port")
    if len(hosts) < masters or len(set(map(str.lower, hosts))) < len(hosts):
        raise click.UsageError(f"name at least {masters} hosts, each once; for one machine, use `clusterctl serve`")

    config = ClusterConfig(
        name=name,
        masters=tuple(master_at(f"m{number}", host) for number, host in enumerate(hosts[:masters], 1)),
        placement=PlacementSettings(replicas=REPLICAS),
        state=StateSettings(min_in_sync=2),
        tasks=TaskSettings.of_new_cluster(),
        worker=WorkerSettings(app=app, gateway_tls=True, stop_grace_s=30.0),
    )
    validate(config)
    return config


def _create_bundles(directory: Path, config: ClusterConfig, hosts: tuple[str, ...]) -> None:
    if directory.exists() and any(directory.iterdir()):
        raise InvalidRequest(f"{directory} is not empty; choose a new directory, or add machines with a join token")
    _issue(directory, config.name, [ADMIN])
    for number, host in enumerate(hosts, 1):
        bundle = directory / "machines" / host
        _write_files(bundle, {"cluster.toml": render(config).encode()})
        _write_files(bundle / "worker", _issue(directory, config.name, [(Role.WORKER, f"w{number}")]))
        if number <= len(config.masters):
            _write_files(bundle / "master", _issue(directory, config.name, [(Role.MASTER, f"m{number}")]))


def _issue(directory: Path, cluster: str, holders: Iterable[Holder]) -> dict[str, bytes]:
    """Issue any missing certificates, and return the holders' files by name. Only masters get the CA key."""
    make_private_directory(store := directory / "certificates")
    paths: list[Path] = []
    for role, identifier in holders:
        ensure(store, cluster, [(role, identifier)])
        files = leaf_files(store, role, identifier)
        # The certificate is last, so a directory that has it is complete.
        paths += [*(ca_files(store) if role is Role.MASTER else [files.ca]), files.key, files.certificate]
    return {path.name: path.read_bytes() for path in paths}


def _write_files(directory: Path, files: dict[str, bytes]) -> None:
    make_private_directory(directory)
    for name, content in files.items():
        write_durably(directory / name, content)
