"""clusterctl certs: manage the CA and certificates. The commands in this module work offline, on files."""

from __future__ import annotations

import datetime
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import click

from coordinator.api.v1.enrolment_types_pb2 import WorkerConstraints
from coordinator.common.console.formatting import NOTHING
from coordinator.common.console.output import join_lines
from coordinator.common.console.session import Group, Session, pass_session
from coordinator.common.console.structure import Plain
from coordinator.common.console.table import Column, paragraph, table
from coordinator.common.model.errors import ConfigError
from coordinator.common.tls.certificates import (
    CA_NAME,
    LEAF_DAYS,
    WORKER_ROLES,
    CertificateInfo,
    Identity,
    Role,
    ca_cluster,
    ca_files,
    create_ca,
    describe,
    issue,
)
from coordinator.features.auth.access.cli.commands import CERTS_COMMANDS
from coordinator.features.auth.enrolment.cli.options import constraints_options

DIRECTORY_NAME = "certificates"
DAYS_MAX = 3_650
SHOWN_FINGERPRINT = 16
COLUMNS = (
    Column("ROLE"),
    Column("ID"),
    Column("CLUSTER"),
    Column("FROM"),
    Column("UNTIL"),
    Column("DAYS", right=True),
    Column("SHA-256"),
    Column("FILE"),
)


def _directory(session: Session, named: Path | None) -> Path:
    """Return the certificate directory: the given one, the configured one, or ./certificates."""
    if named is not None:
        return named
    if (found := session.find_certificates()) is not None:
        return found
    config = session.load_config(offline=True)
    return Path(config.security.directory if config else DIRECTORY_NAME)


_directory_option = click.option(
    "--directory",
    type=click.Path(file_okay=False, path_type=Path),
    help="CA directory. Defaults to [security] directory in the configuration, then ./certificates.",
)


@click.group(cls=Group, commands=CERTS_COMMANDS)
def certs() -> None:
    """Issue, inspect, revoke and rotate certificates.

    A certificate carries a role and an ID. Each master and worker has one with its configured ID. An instance is a
    stateless worker, which reaches only the users whose tasks it runs. An operator has full access.
    A reader sees status and metadata, but no user data. A service can also read, write and delete every user's
    state, submit, read and cancel any task, use quotas and trigger jobs. `clusterctl certs roles` lists every call.

    \b
    To set up a cluster, run on the machine that holds the CA:
      clusterctl certs init
      clusterctl certs issue --role master --id m1        repeat for every master and worker
      clusterctl certs issue --role operator --id ann
    Each machine then gets authority.crt and its own .crt and .key. Only masters that accept
    join tokens and renew certificates get authority.key.
    """


@certs.command()
@_directory_option
@click.option("--name", metavar="CLUSTER", help="Cluster name. Defaults to the one in the configuration.")
@pass_session
def init(session: Session, directory: Path | None, name: str | None) -> None:
    """Create the CA of a new cluster.

    Writes authority.crt and authority.key, and fails if a CA already exists. Anyone with the key can issue operator
    certificates. Back it up, and keep it off the workers.

    \b
    Examples:
      clusterctl certs init
      clusterctl certs init --directory ~/fleet-certificates --name fleet
    """
    place, cluster = _directory(session, directory), name or _cluster_name(session)
    certificate = create_ca(place, cluster, _now())
    key = ca_files(place)[1]
    session.show(
        {"cluster": cluster, "certificate": str(certificate), "key": str(key)},
        lambda: f"created the CA for cluster {cluster!r}: {certificate}; keep {key} secret and back it up",
    )


@certs.command("issue")
@_directory_option
@click.option("--role", required=True, type=click.Choice([role.value for role in Role]), help="The holder's role.")
@click.option("--id", "identifier", required=True, help="A master ID, worker ID or user name.")
@click.option(
    "--days", type=click.IntRange(1, DAYS_MAX), default=LEAF_DAYS, show_default=True, help="Validity in days."
)
@click.option(
    "--to",
    type=click.Path(file_okay=False, path_type=Path),
    help="Write the certificate, its key and the CA certificate to this directory instead.",
)
@constraints_options
@pass_session
def issue_command(
    session: Session, /, directory: Path | None, role: str, identifier: str, days: int, to: Path | None, **fixed: Any
) -> None:
    """Issue a certificate and key signed by the CA.

    Reissuing for the same role and ID overwrites the files. The old certificate stays valid unless you revoke it
    first. Running daemons load new files within a few seconds.

    Use the role instance for a stateless worker. Its certificate fixes its pools, labels, weight and zone. A shard
    worker may choose these, unless you give one of them here.

    \b
    Examples:
      clusterctl certs issue --role worker --id w4 --to w4-certificates
      clusterctl certs issue --role instance --id s1 --pool gpt
      clusterctl certs issue --role operator --id ann --days 90
    """
    place = _directory(session, directory)
    identity = Identity(ca_cluster(place), Role(role), identifier)
    constraints = WorkerConstraints(**fixed) if any(fixed.values()) else None
    if constraints is not None and identity.role not in WORKER_ROLES:
        raise click.UsageError(
            "--pool, --label, --weight, --zone, --dedicated and --gateway need --role instance or worker"
        )
    files = issue(place, identity, _now(), days, to, constraints=constraints)
    info = describe(files.certificate)
    session.show(
        {
            "uri": identity.uri,
            "certificate": str(files.certificate),
            "key": str(files.key),
            "authority": str(files.ca),
            "valid_until": _iso(info.valid_until),
        },
        lambda: join_lines(
            f"issued {identity.uri}, valid until {info.valid_until:%Y-%m-%d}; its holder needs",
            *(f"  {path}" for path in (files.certificate, files.key, files.ca)),
        ),
    )


@certs.command()
@_directory_option
@click.argument("files", nargs=-1, type=click.Path(path_type=Path))
@pass_session
def show(session: Session, directory: Path | None, files: tuple[Path, ...]) -> None:
    """Show the certificate files on this machine.

    Shows the identity, validity and fingerprint of each, and warns if one expires within 30 days. Reads the whole
    directory by default. Use -o json for full fingerprints.

    \b
    Examples:
      clusterctl certs show
      clusterctl certs show certificates/master-m1.crt -o json
    """
    place = _directory(session, directory)
    paths = list(files) or sorted(place.glob("*.crt"))
    if not paths:
        raise ConfigError([f"{place}: no certificates found; create a CA with `clusterctl certs init`"])
    found = [(path, describe(path)) for path in paths]
    now = _now()
    session.show({"certificates": [_plain(path, info, now) for path, info in found]}, lambda: certs_text(found, now))


def certs_text(found: Sequence[tuple[Path, CertificateInfo]], now: datetime.datetime) -> str:
    """Format certificates as a table, followed by expiry warnings."""
    rows = [
        [
            _role(info) or NOTHING,
            info.identity.id if info.identity else NOTHING,
            info.cluster or NOTHING,
            f"{info.valid_from:%Y-%m-%d}",
            f"{info.valid_until:%Y-%m-%d}",
            str(_days_left(info, now)),
            info.fingerprint_sha256[:SHOWN_FINGERPRINT],
            path.name,
        ]
        for path, info in found
    ]
    return join_lines(table(COLUMNS, rows), *(paragraph(line) for line in _warnings(found, now)))


def _warnings(found: Sequence[tuple[Path, CertificateInfo]], now: datetime.datetime) -> list[str]:
    lines = []
    for path, info in found:
        if not info.expires_soon(now):
            continue
        when = f"expires in {_days_left(info, now)} days" if info.valid_until > now else "has expired"
        advice = (
            "run `clusterctl certs rotate`"
            if info.valid_until > now
            else "create a new CA and reissue all certificates"
        )
        if info.identity is not None:
            advice = f"`clusterctl certs issue --role {info.identity.role.value} --id {info.identity.id}` renews it"
        lines.append(f"warning: {path.name} {when}; {advice}")
    return lines


def _plain(path: Path, info: CertificateInfo, now: datetime.datetime) -> Plain:
    return {
        "file": str(path),
        "uri": info.identity.uri if info.identity else "",
        "cluster": info.cluster,
        "role": _role(info),
        "id": info.identity.id if info.identity else "",
        "subject": info.subject,
        "issuer": info.issuer,
        "valid_from": _iso(info.valid_from),
        "valid_until": _iso(info.valid_until),
        "days_left": _days_left(info, now),
        "expires_soon": info.expires_soon(now),
        "fingerprint_sha256": info.fingerprint_sha256,
    }


def _role(info: CertificateInfo) -> str:
    return info.identity.role.value if info.identity else CA_NAME if info.is_ca else ""


def _days_left(info: CertificateInfo, now: datetime.datetime) -> int:
    """Return the whole days until expiry, negative once expired."""
    return (info.valid_until - now).days


def _cluster_name(session: Session) -> str:
    config = session.load_config(offline=True)
    if config is None:
        raise ConfigError(["cannot determine the cluster name; use --name CLUSTER or --config FILE"])
    return config.name


def _iso(moment: datetime.datetime) -> str:
    return moment.isoformat(timespec="seconds")


def _now() -> datetime.datetime:
    return datetime.datetime.now(datetime.UTC)
