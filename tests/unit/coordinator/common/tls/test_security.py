"""Certificates, TLS contexts and the table of roles and calls."""

from __future__ import annotations

import datetime
import pickle
import ssl
import stat
import sys
from pathlib import Path

import pytest
from google.protobuf.descriptor import ServiceDescriptor
from grpc_health.v1 import health_pb2
from grpc_reflection.v1alpha import reflection_pb2

from coordinator.api.v1 import (
    access_pb2,
    alert_pb2,
    app_pb2,
    backup_pb2,
    blob_pb2,
    bottleneck_pb2,
    catalog_pb2,
    cluster_pb2,
    cron_pb2,
    dispatch_pb2,
    enrolment_pb2,
    keys_pb2,
    launch_pb2,
    link_pb2,
    metrics_pb2,
    policy_pb2,
    provisioning_pb2,
    quota_pb2,
    release_pb2,
    replication_pb2,
    scaling_pb2,
    schedule_pb2,
    session_pb2,
    state_pb2,
    task_pb2,
    token_pb2,
    user_pb2,
)
from coordinator.common.model.errors import ConfigError, InvalidRequest
from coordinator.common.tls import authorization, credentials, tls
from coordinator.common.tls.certificates import (
    CertificateFiles,
    Identity,
    Role,
    create_ca,
    describe,
    id_dns_name,
    issue,
    parse_identity,
    role_dns_name,
)

NOW = datetime.datetime.now(datetime.UTC)


def handshake(server: CertificateFiles, client: CertificateFiles, name: str) -> tuple[ssl.SSLObject, ssl.SSLObject]:
    """Run a TLS handshake in memory; raise ssl.SSLError if either side rejects the other."""
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    one = tls.client_context(client).wrap_bio(to_client, to_server, server_hostname=name)
    two = tls.server_context(server).wrap_bio(to_server, to_client, server_side=True)
    waiting = [one, two]
    for _ in range(10):
        for side in list(waiting):
            try:
                side.do_handshake()
                waiting.remove(side)
            except ssl.SSLWantReadError:
                continue
        if not waiting:
            # TLS 1.3 refuses a client only after the client believes it is done.
            two.write(b"x")
            one.read(1)
            return one, two
    raise AssertionError("the handshake hangs")


def test_two_masters_recognise_each_other(tmp_path: Path) -> None:
    """Leaf certificates of one CA make a mutual connection, and each side can read the other's identity."""
    create_ca(tmp_path, "fleet", NOW)
    m1, m2 = (Identity("fleet", Role.MASTER, name) for name in ("m1", "m2"))
    client, server = handshake(issue(tmp_path, m1, NOW), issue(tmp_path, m2, NOW), id_dns_name(m1))
    assert tls.peer_identity(client.getpeercert()) == m1
    assert tls.peer_identity(server.getpeercert()) == m2


def test_a_wrong_name_is_refused(tmp_path: Path) -> None:
    """The client rejects a master that presents another master's name."""
    create_ca(tmp_path, "fleet", NOW)
    m1, m2 = (Identity("fleet", Role.MASTER, name) for name in ("m1", "m2"))
    with pytest.raises(ssl.SSLCertVerificationError):
        handshake(issue(tmp_path, m1, NOW), issue(tmp_path, m2, NOW), id_dns_name(Identity("fleet", Role.MASTER, "m3")))


def test_foreign_ca_is_refused_on_both_sides(tmp_path: Path) -> None:
    """A certificate from another CA is rejected, whichever side presents it."""
    m1 = Identity("fleet", Role.MASTER, "m1")
    files = []
    for name in ("ours", "theirs"):
        create_ca(tmp_path / name, "fleet", NOW)
        files.append(issue(tmp_path / name, m1, NOW))
    for server, client in (files, files[::-1]):
        with pytest.raises(ssl.SSLError):
            handshake(server, client, id_dns_name(m1))


def test_an_expired_certificate_is_refused(tmp_path: Path) -> None:
    """An expired certificate fails the handshake."""
    create_ca(tmp_path, "fleet", NOW)
    m1, m2 = (Identity("fleet", Role.MASTER, name) for name in ("m1", "m2"))
    old = issue(tmp_path, m1, NOW - datetime.timedelta(days=10), days=5)
    with pytest.raises(ssl.SSLCertVerificationError):
        handshake(old, issue(tmp_path, m2, NOW), id_dns_name(m1))


def test_only_daemons_may_serve(tmp_path: Path) -> None:
    """An operator's certificate cannot pose as a master's server."""
    create_ca(tmp_path, "fleet", NOW)
    operator = issue(tmp_path, Identity("fleet", Role.OPERATOR, "ann"), NOW)
    m1 = issue(tmp_path, Identity("fleet", Role.MASTER, "m1"), NOW)
    with pytest.raises(ssl.SSLCertVerificationError):
        handshake(operator, m1, role_dns_name("fleet", Role.MASTER))


def test_keys_are_private_and_the_ca_is_not_overwritten(tmp_path: Path) -> None:
    """Keys have mode 0600, no temporary file remains, and a second CA is refused."""
    create_ca(tmp_path, "fleet", NOW)
    files = issue(tmp_path, Identity("fleet", Role.WORKER, "w1"), NOW)
    issue(tmp_path, Identity("fleet", Role.WORKER, "w1"), NOW)
    if sys.platform != "win32":
        assert {stat.S_IMODE(path.stat().st_mode) for path in tmp_path.glob("*.key")} == {0o600}
    assert not list(tmp_path.glob("*.new"))
    assert describe(files.certificate).identity == Identity("fleet", Role.WORKER, "w1")
    assert describe(files.ca).is_ca
    with pytest.raises(InvalidRequest, match="already"):
        create_ca(tmp_path, "fleet", NOW)


@pytest.mark.parametrize("cluster", ["fleet", "Fleet 2/β", "a_b.c"])
def test_identities_round_trip(cluster: str) -> None:
    """Any cluster name and id round-trip through the certificate's URI."""
    identity = Identity(cluster, Role.SERVICE, "x/y z")
    assert parse_identity(identity.uri) == identity


@pytest.mark.parametrize(
    "uri",
    [
        "",
        "http://fleet/master/m1",
        "coordinator://fleet/king/m1",
        "coordinator://f/master/",
        "coordinator:///master/m1",
        "coordinator://[/master/m1",
        "COORDINATOR://fleet/master/m1",
        "coordinator://fleet/master/m%31",
    ],
)
def test_foreign_uris_are_no_identity(uri: str) -> None:
    """A malformed URI, or one with another scheme or an unknown role, is not an identity."""
    assert parse_identity(uri) is None


def test_channels_are_opened_without_the_files(tmp_path: Path) -> None:
    """Certificate files are read at startup, so they may later be removed or the working directory changed."""
    create_ca(tmp_path, "fleet", NOW)
    files = issue(tmp_path, Identity("fleet", Role.OPERATOR, "ann"), NOW)
    loaded = credentials.load(files)
    for path in (files.ca, files.certificate, files.key):
        path.unlink()
    assert loaded.for_channel()


def test_certificate_of_another_daemon_is_refused_at_startup(tmp_path: Path) -> None:
    """A daemon with another daemon's certificate, or an invalid one, gets a clear error."""
    create_ca(tmp_path, "fleet", NOW)
    files = issue(tmp_path, Identity("fleet", Role.MASTER, "m1"), NOW)
    with pytest.raises(ConfigError, match="issued to coordinator://fleet/master/m1"):
        credentials.load(files, "fleet", Role.MASTER, "m2")
    files.certificate.write_text("rubbish")
    with pytest.raises(ConfigError, match="not a certificate"):
        credentials.load(files, "fleet", Role.MASTER, "m1")


@pytest.mark.parametrize("names", [("m1", "M1"), ("a.b", "a_b"), ("x" * 63, "x" * 62 + "y"), ("h-a", "h-b")])
def test_dns_names_are_labels_and_distinct(names: tuple[str, str]) -> None:
    """Any two ids have different names, each of them one that TLS can check."""
    made = [id_dns_name(Identity("Fleet_2" * 9, Role.MASTER, name)) for name in names]
    assert len(set(made)) == 2
    assert all(name.encode("idna").decode() == name for name in made)


def services() -> list[ServiceDescriptor]:
    own = (cluster_pb2, cron_pb2, session_pb2, state_pb2, replication_pb2, launch_pb2, enrolment_pb2, provisioning_pb2)
    modules = (
        *own,
        access_pb2,
        app_pb2,
        keys_pb2,
        link_pb2,
        backup_pb2,
        blob_pb2,
        user_pb2,
        bottleneck_pb2,
        scaling_pb2,
        policy_pb2,
        release_pb2,
        schedule_pb2,
        alert_pb2,
        quota_pb2,
        metrics_pb2,
        catalog_pb2,
        dispatch_pb2,
        task_pb2,
        token_pb2,
        health_pb2,
        reflection_pb2,
    )
    return [service for module in modules for service in module.DESCRIPTOR.services_by_name.values()]


def test_role_table_lists_exactly_the_served_methods() -> None:
    """The role table lists exactly the methods that daemons serve."""
    methods = {f"/{service.full_name}/{method.name}" for service in services() for method in service.methods}
    assert methods == set(authorization.allowed_roles())


def test_role_table_matches_the_rules_for_every_method() -> None:
    """For every role and method, the table agrees with the rules spelled out here."""
    changes = {"DrainNode", "UndrainNode", "RemoveNode", "SetNodeWeight", "MoveShard", "SplitShard", "MergeShards"}
    changes |= {"CreateJoinToken", "ListJoinTokens", "RevokeJoinToken", "ReplaceInstance"}
    changes |= {"ReleaseShard", "DiscardCopies", "RecoverShard", "ReadOutput", "SetQuota", "GetLatestFrames"}
    changes |= {"RevokeCertificates", "SetTrustBundle", "InstallCaKey", "ListAuditRecords"}
    changes |= {"SetPoolSize", "SetScalingPaused", "UnblockShardScaling", "SetPolicy", "TakeBackup"}
    changes |= {"ChangeAlertRules", "CreateSilence", "DeleteSilence", "TestAlertChannels"}
    changes |= {"ChangeSettings", "AbortMove", "ApplyJobs", "DeleteJob", "SetJobPaused", "TransferLeadership", "Backup"}
    changes |= {"ReplaceMaster", "CancelLaunches", "FinishRestore", "CreateToken", "ListTokens", "RevokeToken"}
    changes |= {"DeleteDefinitions", "AddMaster", "RemoveMaster", "RotateSecretsKey", "ReencryptSecrets"}
    changes |= {"ResetQuotaBalance"}
    for_instances = {"GetStatus", "ListNodes", "ListShards", "CallBatch", "GetAccessPolicy", "RenewCertificate"}
    for_instances |= {"WatchShards"}
    for_instances |= {"GetWorkerConfig", "GetCatalog", "RegisterApp", "Attach", "SyncTokens", "GetQuotaPolicy"}
    for_instances |= {"Write", "Read", "Scan", "Execute", "Pipeline", "ApplyQuota", "GetPeerAddress"}
    for method in authorization.allowed_roles():
        name = method.rsplit("/", 1)[1]
        for role in Role:
            if name == "Relay":
                expected = True
            elif name == "CountSchedules":
                expected = role in (Role.OPERATOR, Role.SERVICE, Role.MASTER)
            elif "ScheduleService" in method:
                expected = role is not Role.READER
            elif name in ("GetArchive", "GetDeployment"):
                expected = role in (Role.OPERATOR, Role.WORKER, Role.INSTANCE)
            elif "AppService" in method or name == "Deploy":
                expected = role is Role.OPERATOR
            elif name == "ListStoredBlobs" or "UserService" in method:
                expected = role in (Role.OPERATOR, Role.SERVICE)
            elif "BlobService" in method:
                expected = role not in (Role.READER, Role.MASTER)
            elif role is Role.INSTANCE:
                expected = name in for_instances or any(
                    each in method for each in ("Session", "Health", ".TaskService")
                )
                expected &= name not in ("GetPoolStats", "ListResidents", "SyncLoop", "ReencryptSecrets")
            elif "DispatchService" in method or name in (
                "Open",
                "GetWorkerConfig",
                "ExportMasterFiles",
                "GetClusterKeys",
                "RegisterApp",
                "GetPeerAddress",
                "SyncLoop",
                "ReceiveAuthorization",
            ):
                expected = role is Role.WORKER
            elif name in ("ExportUsers", "ImportUsers"):
                expected = role is Role.OPERATOR
            elif "StateService" in method:
                is_content = name != "DescribeUser"
                expected = role is not Role.MASTER and (role is not Role.READER or not is_content)
            elif name in (
                "SubmitTasks",
                "ReportRefusals",
                "GetTask",
                "ReadJournal",
                "WaitTasks",
                "FollowTasks",
                "StreamTask",
                "CancelTask",
                "SignalTask",
                "ListQuestions",
                "ListThreads",
                "ReadThread",
                "SearchThreads",
                "UpdateThread",
                "DeleteThread",
                "SetSecret",
                "ListSecrets",
                "DeleteSecret",
                "ListConnections",
                "DeleteConnection",
                "ApplyQuota",
                "EraseUsageHistory",
            ):
                expected = role is not Role.READER
            elif name in ("ResolveDeadLetters", "RestartResident", "RunResidentCommand", "SyncTokens"):
                expected = role in (Role.OPERATOR, Role.WORKER, Role.MASTER)
            elif name == "TriggerJob":
                expected = role in (Role.OPERATOR, Role.SERVICE, Role.MASTER)
            else:
                expected = role in (Role.OPERATOR, Role.MASTER) or name not in changes
            assert authorization.is_allowed(role, method) is expected, (role, method)
        assert not authorization.is_allowed(None, method)
    assert not authorization.is_allowed(Role.OPERATOR, "/coordinator.v1.ClusterService/Unknown")


def test_credentials_can_be_pickled(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The process that receives them may have another working directory."""
    monkeypatch.chdir(tmp_path)
    create_ca(Path(), "fleet", NOW)
    ann = Identity("fleet", Role.OPERATOR, "ann")
    original = credentials.Credentials(ann, issue(Path(), ann, NOW))
    monkeypatch.chdir(tmp_path.parent)
    received = pickle.loads(pickle.dumps(original))
    assert received.identity == ann
    assert received.loaded.pem == original.loaded.pem
