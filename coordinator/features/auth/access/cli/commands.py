"""clusterctl events audit, and the `certs` commands that work on a running cluster."""

from __future__ import annotations

from typing import Any

import click
from cryptography.hazmat.primitives.hashes import SHA256

from coordinator.api.conversion import to_proto
from coordinator.api.records import GetAccessStatusResponse, ListAuditRecordsResponse
from coordinator.common.console.formatting import local_time
from coordinator.common.console.output import echo, join_lines
from coordinator.common.console.session import Command, Session, pass_session
from coordinator.common.console.structure import to_plain
from coordinator.common.console.table import Column, table
from coordinator.common.model.errors import CoordinatorError, InvalidRequest
from coordinator.common.tls import certificates
from coordinator.common.tls.audit import KINDS
from coordinator.common.tls.authorization import allowed_roles
from coordinator.common.tls.certificates import Role
from coordinator.common.tls.credentials import Credentials
from coordinator.common.tls.policy import AccessRules, is_trusted, parse_peer
from coordinator.features.auth.access.client import AccessClient
from coordinator.features.auth.access.rotation import Rotation, wait_for_daemons

CONFIRM_TIMEOUT_S = 5.0
ROLE_NAMES = [role.value for role in Role]
STATUS_FIELDS = ("daemon", "expires", "signed_by", "trusts", "problem")
STEP_RESULTS = {
    "start": join_lines(
        "The daemons trust both CAs. Run `clusterctl certs refresh` for every other client certificate,",
        "give proxies the new authority.crt, then run `clusterctl certs rotate switch`.",
    ),
    "switch": "The daemons use the new CA. Back up authority.key, then run `clusterctl certs rotate finish`.",
    "finish": "The daemons no longer trust the old CA. Clients drop it with `clusterctl certs refresh`.",
}


@click.command(cls=Command)
@click.option("--role", required=True, type=click.Choice(ROLE_NAMES), help="The holder's role.")
@click.option("--id", "identifier", required=True, help="A master ID, worker ID or user name.")
@pass_session
def revoke(session: Session, role: str, identifier: str) -> None:
    """Revoke all certificates issued to a holder so far.

    Its calls are refused and its open streams end. A revoked daemon is cut off until it gets a new certificate, so
    revoke one master at a time. Certificates issued later are valid.

    The cluster keeps no list of issued certificates, so a mistyped role or ID is accepted and revokes nothing.

    \b
    Examples:
      clusterctl certs revoke --role operator --id ann
    """
    client, own = session.client(AccessClient), _credentials(session).identity
    client.revoke(role, identifier)
    if (own.role.value, own.id) == (role, identifier):
        pending = ["any daemon (you revoked your own certificate)"]
    else:
        revoked_ms = AccessRules(to_proto(client.policy())).revoked_ms
        skipped = (identifier,) if Role(role) in certificates.DAEMON_ROLES else ()
        pending = wait_for_daemons(client, lambda each: each.revoked_unix_ms >= revoked_ms, CONFIRM_TIMEOUT_S, skipped)
    lines = [f"warning: not confirmed by {each}" for each in pending] or ["All daemons refuse them."]
    lines.append("Check the role and ID: the cluster cannot tell whether this holder has any certificates.")
    session.show(
        {"role": role, "id": identifier, "unconfirmed": [*pending]},
        lambda: join_lines(f"Revoked the certificates of {role}/{identifier}.", *lines),
    )


@click.command(cls=Command)
@click.argument("step", type=click.Choice(list(STEP_RESULTS)))
@click.option(
    "--skip", multiple=True, metavar="ID", help="Do not wait for this daemon. It will need new files by hand."
)
@pass_session
def rotate(session: Session, step: str, skip: tuple[str, ...]) -> None:
    """Replace the CA without downtime.

    Run all three steps on one machine, whose certificate directory receives the new CA's key. Each step waits for all
    daemons and can be repeated. Masters that have authority.key receive the new key too.

    Every other client must run `certs refresh` between start and switch. Otherwise it cannot connect after switch.

    \b
    Examples:
      clusterctl certs rotate start       create a CA and trust both
      clusterctl certs refresh            with every other client certificate
      clusterctl certs rotate switch      renew the daemons' certificates with it
      clusterctl certs rotate finish      stop trusting the old CA
    """
    getattr(Rotation(session.client(AccessClient), _credentials(session), 3 * session.timeout_s, skip), step)()
    session.show({"completed": step}, lambda: STEP_RESULTS[step])


@click.command(cls=Command)
@pass_session
def refresh(session: Session) -> None:
    """Move your certificate to the newest CA during a rotation.

    Also updates authority.crt. The key and expiry date stay the same. Running Python clients load the new files.

    \b
    Examples:
      clusterctl certs refresh
    """
    files, response = _credentials(session).files, session.client(AccessClient).renew()
    certificates.install_bundle(files.ca.parent, response.trust_bundle)
    certificates.write_public(files.certificate, response.certificate)
    paths = {"certificate": str(files.certificate), "authority": str(files.ca)}
    session.show({**paths}, lambda: f"Updated {' and '.join(paths.values())}.")


@click.command(cls=Command)
@pass_session
def status(session: Session) -> None:
    """Show the certificates that daemons use, and the revocations.

    \b
    Examples:
      clusterctl certs status
    """
    _credentials(session)
    access = session.client(AccessClient)
    rows = [_status_row(name, each) for name, each in access.statuses().items()]
    revocations = access.policy().revocations
    lines = [f"revoked: {row.role}/{row.id} at {local_time(row.revoked_unix_ms)}" for row in revocations]
    daemons: list[Any] = [dict(zip(STATUS_FIELDS, row, strict=True)) for row in rows]
    session.show(
        {"daemons": daemons, "revocations": [to_plain(row) for row in revocations]},
        lambda: join_lines(table(_columns(*STATUS_FIELDS), rows), *lines),
    )


@click.command(cls=Command)
@click.argument("role", required=False, type=click.Choice(ROLE_NAMES))
@pass_session
def roles(session: Session, role: str | None) -> None:
    """Show the calls that each role may make.

    This is the table that the daemons enforce. Bearer tokens have the same roles.

    \b
    Examples:
      clusterctl certs roles
      clusterctl certs roles service
    """
    methods: dict[str, Any] = {
        method.rpartition(".")[2]: [each.value for each in Role if each in allowed]
        for method, allowed in sorted(allowed_roles().items())
        if role is None or Role(role) in allowed
    }
    rows = [[method, *("yes" if name in names else "-" for name in ROLE_NAMES)] for method, names in methods.items()]
    session.show({"methods": methods}, lambda: table(_columns("method", *ROLE_NAMES), rows))


@click.command(cls=Command)
@click.option("--kind", type=click.Choice(KINDS), help="Show only this kind of record.")
@click.option("--limit", type=click.IntRange(1, 10_000), default=100, show_default=True, help="Records to show.")
@pass_session
def audit(session: Session, kind: str | None, limit: int) -> None:
    """Show administrative changes, refused calls, and actions on users' tasks and data.

    Those actions are signals, changes of secrets, cancellations, deletions of threads, and the dashboard's submissions.
    Merges the newest records of all masters and workers. Each keeps its own in DATA_DIRECTORY/ID/audit.

    \b
    Examples:
      clusterctl events audit
      clusterctl events audit --kind refusals -o json
    """
    results = session.client(AccessClient).audit(limit, kind or "")
    errors = {name: each for name, each in results.items() if isinstance(each, CoordinatorError)}
    if len(errors) == len(results):
        raise next(iter(errors.values()))
    for name, error in errors.items():
        echo(f"warning: the records of {name} are missing: {error}", err=True)
    found = (row for each in results.values() if not isinstance(each, CoordinatorError) for row in each.records)
    records = sorted(found, key=lambda row: row.time_unix_ms)[-limit:]
    lines = [
        "  ".join([local_time(row.time_unix_ms), row.daemon, row.caller, row.action, row.outcome, row.details])
        + f"  from {row.peer}" * bool(row.peer)
        for row in records
    ]
    session.show(ListAuditRecordsResponse(records=records), lambda: join_lines(*lines) or "No audit records.")


def _status_row(name: str, status: GetAccessStatusResponse | CoordinatorError) -> list[str]:
    if isinstance(status, CoordinatorError):
        return [name, "", "", "", str(status)]
    leaf, bundle = parse_peer(status.certificate), certificates.split_bundle(status.trust_bundle)
    cas = {parse_peer(ca).certificate.fingerprint(SHA256()).hex()[:8]: ca for ca in bundle}
    signer = next((fingerprint for fingerprint, ca in cas.items() if is_trusted(leaf, ca)), "")
    return [name, f"{leaf.certificate.not_valid_after_utc:%Y-%m-%d}", signer, " ".join(cas), status.problem]


def _columns(*names: str) -> list[Column]:
    return [Column(name.upper().replace("_", " ")) for name in names]


def _credentials(session: Session) -> Credentials:
    if (credentials := session.credentials()) is None:
        raise InvalidRequest('this cluster does not use certificates; set security.mode = "mtls"')
    return credentials


CERTS_COMMANDS = (revoke, rotate, refresh, status, roles)
