"""The access policy, certificate renewal and the audit log, without a cluster."""

from __future__ import annotations

import datetime
import json
from pathlib import Path

import pytest
from click.testing import CliRunner

from coordinator.api.v1 import command_pb2, cron_pb2
from coordinator.api.v1.access_pb2 import AccessPolicy, InstallCaKeyRequest
from coordinator.api.v1.access_types_pb2 import Revocation
from coordinator.cli.main import cli
from coordinator.common.tls import audit, certificates
from coordinator.common.tls.certificates import Identity, Role
from coordinator.common.tls.policy import AccessRules, parse_peer
from coordinator.features.auth.access.machine import build_policy
from tests.support.drivers.machine import MachineDriver

NOW = datetime.datetime.now(datetime.UTC).replace(microsecond=123_000)
NOW_MS = round(NOW.timestamp() * 1_000)


@pytest.mark.parametrize("role", list(Role))
def test_revocation_covers_renewals_but_not_replacements(tmp_path: Path, role: Role) -> None:
    """A replacement from the same second is valid, and only daemons gain lifetime by renewing."""
    certificates.create_ca(tmp_path, "fleet", NOW)
    old, new = (
        parse_peer(certificates.issue(tmp_path, Identity("fleet", role, "a"), at).certificate.read_bytes())
        for at in (NOW, NOW + datetime.timedelta(milliseconds=1))
    )
    renewed = parse_peer(certificates.renew(tmp_path, old.certificate, NOW + datetime.timedelta(days=1))[1])
    policy = AccessRules(
        AccessPolicy(revocations=[Revocation(role=certificates.id_space(role).value, id="a", revoked_unix_ms=NOW_MS)])
    )
    assert [policy.is_revoked(each) for each in (old, renewed, new)] == [True, True, False]
    gained = renewed.certificate.not_valid_after_utc - old.certificate.not_valid_after_utc
    assert gained.days == (role in certificates.DAEMON_ROLES)


def test_a_joined_worker_needs_its_enrolment(tmp_path: Path) -> None:
    """Its certificate stops working when the id is deleted or given to another key, even during an outage."""
    certificates.create_ca(tmp_path, "fleet", NOW)
    key = certificates.requested_key(certificates.create_signing_request(tmp_path / "key"))
    peer = parse_peer(certificates.sign(tmp_path, Identity("fleet", Role.WORKER, "a"), key, NOW, is_enrolled=True)[1])
    for keys, expected in (({"a": certificates.key_hash(key)}, False), ({"a": b"other"}, True), ({}, True)):
        policy = AccessRules(AccessPolicy(members=["a"], enrolled_keys=keys, time_unix_ms=NOW_MS + 3_600_000))
        assert {policy.is_outsider(peer, server) for server in certificates.DAEMON_ROLES} == {expected}
        assert not policy.may_have_joined(peer)


def test_removal_revokes_a_workers_certificates() -> None:
    """A worker that has only left is no member, but is not revoked."""
    driver = MachineDriver()
    driver.bootstrap()
    driver.add_worker("w1")
    driver.accept(leave_node=command_pb2.LeaveNode(node_id="w1"))
    assert not build_policy(driver.state).members
    driver.accept(remove_node=command_pb2.RemoveNode(node_id="w1"))
    assert [row.id for row in build_policy(driver.state).revocations] == ["w1"]


def test_audit_details_omit_secrets() -> None:
    """Commands, environments and keys are left out."""
    request = cron_pb2.ApplyJobsRequest()
    request.jobs.add(id="job", command=["secret"], environment={"name": "secret"})
    assert [*audit.summarize(request), *audit.summarize(InstallCaKeyRequest(key=b"secret"))] == ["jobs.id=job"]


async def test_refusals_cannot_displace_changes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A flood is counted, old files are dropped, and the records survive a restart."""
    monkeypatch.setattr(audit, "FILE_BYTES_MAX", 300)
    first, second = audit.AuditLog(tmp_path, "m1"), audit.AuditLog(tmp_path, "m1")
    first.open()
    audit.record("operator/ann", "DrainNode", "ok")
    for _ in range(audit.REFUSALS_MAX + 500):
        audit.refused("anonymous", "Join", "invalid\n")
    await first.close()
    change, *refusals = await second.read(1_000)
    assert change.action == "DrainNode"
    assert len(refusals) < audit.REFUSALS_MAX
    assert refusals[-1].details.startswith("500 more")


def test_the_role_table_shows_what_a_service_may_do() -> None:
    """It needs no cluster."""
    methods = json.loads(CliRunner().invoke(cli, ["certs", "roles", "service", "-o", "json"]).output)["methods"]
    assert {"StateService/Write", "TaskService/CancelTask"} <= methods.keys()
    assert "ClusterService/Backup" not in methods
