"""clusterctl certs, which works on files alone, and how clusterctl and node-join find certificates."""

from __future__ import annotations

import dataclasses
import datetime
import json
import os
import sys
from pathlib import Path

import pytest

from coordinator.cli import main as cli_main
from coordinator.cli.certs import certs_text
from coordinator.common.config.environment import CONFIG_VARIABLE
from coordinator.common.config.loader import parse, render
from coordinator.common.config.settings import ClusterConfig, MasterSettings, SecuritySettings, WorkerSettings
from coordinator.common.console.session import Session
from coordinator.common.model.errors import ConfigError, InvalidRequest
from coordinator.common.rpc.locator import CERTIFICATES_VARIABLE
from coordinator.common.tls import credentials
from coordinator.common.tls.certificates import Identity, Role, create_ca, describe, issue, leaf_files
from coordinator.common.tls.provision import ensure, ensure_cluster, has_valid_certificate
from coordinator.local.errors import LocalError
from coordinator.local.local_worker import LocalWorker
from tools.dev.environment import ROOT

NOW = datetime.datetime.now(datetime.UTC)
MASTERS = (MasterSettings("m1", "127.0.0.1:7101", "127.0.0.1:7151", "127.0.0.1:7201"),)
CONFIG = ClusterConfig(name="fleet", masters=MASTERS)


@pytest.fixture
def place(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return an isolated working directory."""
    for name in (CERTIFICATES_VARIABLE, CONFIG_VARIABLE):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    (tmp_path / "work").mkdir()
    monkeypatch.chdir(tmp_path / "work")
    return tmp_path / "work"


def failed(capsys: pytest.CaptureFixture[str], *arguments: str) -> str:
    """Run clusterctl, assert that it fails, and return its error on one line."""
    assert cli_main.run(list(arguments)) == 1
    return " ".join(capsys.readouterr().err.split())


def test_init_issue_and_show_work_without_a_cluster(place: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """init, issue and show work without a cluster or configuration, with text and JSON output."""
    assert cli_main.run(["certs", "init", "--name", "fleet"]) == 0
    assert "keep certificates/authority.key secret" in " ".join(capsys.readouterr().out.replace("\\", "/").split())
    assert cli_main.run(["certs", "issue", "--role", "worker", "--id", "w4", "--days", "20", "--to", "for-w4"]) == 0
    assert "coordinator://fleet/worker/w4" in capsys.readouterr().out
    assert sorted(path.name for path in (place / "for-w4").iterdir()) == [
        "authority.crt",
        "worker-w4.crt",
        "worker-w4.key",
    ]
    assert cli_main.run(["certs", "show", "--directory", "for-w4", "-o", "json"]) == 0
    first, second = json.loads(capsys.readouterr().out)["certificates"]
    assert (first["role"], first["id"], first["cluster"], first["expires_soon"]) == ("authority", "", "fleet", False)
    assert (second["role"], second["id"], second["cluster"], second["expires_soon"]) == ("worker", "w4", "fleet", True)
    assert second["days_left"] == 19
    assert len(second["fingerprint_sha256"]) == 64
    assert cli_main.run(["certs", "show", "for-w4/worker-w4.crt"]) == 0
    said = capsys.readouterr().out
    assert "warning: worker-w4.crt expires in 19 days" in said
    assert second["fingerprint_sha256"][:16] in said


def test_the_cluster_is_named_by_its_configuration(place: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """Next to a cluster.toml, the cluster name and certificate directory need no options."""
    config = dataclasses.replace(CONFIG, security=SecuritySettings(directory="keys"))
    (place / "cluster.toml").write_text(render(config))
    assert cli_main.run(["certs", "init"]) == 0
    assert cli_main.run(["certs", "issue", "--role", "operator", "--id", "ann"]) == 0
    found = Session().credentials()
    assert found is not None
    assert found.identity == Identity("fleet", Role.OPERATOR, "ann")
    assert found.files.key == place.resolve() / "keys" / "operator-ann.key"


def test_invalid_input_gives_a_one_line_error(place: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """Each missing or invalid input has its own error message."""
    assert "--name CLUSTER" in failed(capsys, "certs", "init")
    assert "create one with `clusterctl certs init`" in failed(
        capsys, "certs", "issue", "--role", "reader", "--id", "x"
    )
    assert "no certificates found" in failed(capsys, "certs", "show")
    assert "cannot be the cluster" in failed(capsys, "certs", "init", "--name", "a/b")
    assert cli_main.run(["certs", "init", "--name", "fleet"]) == 0
    assert "a CA already exists" in failed(capsys, "certs", "init", "--name", "fleet")
    assert "cannot be the id" in failed(capsys, "certs", "issue", "--role", "reader", "--id", "../../x")
    (place / "rubbish.crt").write_text("rubbish")
    assert "not a certificate" in failed(capsys, "certs", "show", "rubbish.crt")
    (place / "certificates" / "authority.key").unlink()
    said = failed(capsys, "certs", "issue", "--role", "reader", "--id", "x")
    assert "authority.key: no such key; issue certificates on the machine that has the CA key" in said
    assert sorted(path.name for path in (place / "certificates").iterdir()) == ["authority.crt"]


def test_missing_client_certificate_error_gives_advice(place: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """The error differs for no certificate, several certificates, and a missing named one."""
    assert "no cluster configuration or client certificate found" in failed(capsys, "status")
    (place / "cluster.toml").write_text(render(CONFIG))
    (place / "certificates").mkdir()
    assert "no operator-*.crt found" in failed(capsys, "status")
    ensure(place / "certificates", "fleet", [(Role.OPERATOR, "ann"), (Role.OPERATOR, "bob"), (Role.READER, "eve")])
    assert "found operator-ann, operator-bob; select one with --as NAME" in failed(capsys, "status")
    said = failed(capsys, "--as", "zoe", "status")
    assert "no certificate for 'zoe', found only operator-ann, operator-bob, reader-eve" in said
    for name in ("eve", "reader-eve"):
        found = Session(identity_name=name).credentials()
        assert found is not None
        assert found.identity.role is Role.READER


@pytest.mark.parametrize("command", ["masters list", "nodes join w4", "nodes leave w4"])
def test_the_example_configuration_is_not_taken_for_a_cluster(
    place: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], command: str
) -> None:
    """In the checkout, a new certificate would be of no use: the reader's cluster is in another directory."""
    monkeypatch.chdir(ROOT)
    said = failed(capsys, *command.split())
    assert f"{ROOT / 'cluster.toml'} describes a cluster that is not set up here" in said
    assert "run this in its directory" in said
    assert "certs issue" not in said


def test_certificate_lookup_precedence(place: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The option overrides the environment, which overrides the configuration; plaintext needs no certificate."""
    for name in ("option", "environment", "certificates"):
        ensure(place / name, "fleet", [(Role.OPERATOR, name)])
    (place / "cluster.toml").write_text(render(CONFIG))

    def found(directory: str | None) -> str:
        session = Session(certificate_directory=Path(directory) if directory else None)
        chosen = session.credentials()
        assert chosen is not None
        return chosen.identity.id

    assert found(None) == "certificates"
    monkeypatch.setenv(CERTIFICATES_VARIABLE, str(place / "environment"))
    assert found(None) == "environment"
    assert found("option") == "option"
    plain = dataclasses.replace(CONFIG, security=SecuritySettings(mode="plaintext"))
    (place / "cluster.toml").write_text(render(plain))
    assert Session().credentials() is None


def test_another_clusters_certificate_is_refused(tmp_path: Path) -> None:
    """A client's certificate must belong to the configured cluster, and a CA signs only for its own cluster."""
    ensure(tmp_path, "other", [(Role.OPERATOR, "ann")])
    with pytest.raises(ConfigError, match="issue a certificate for coordinator://fleet/operator/ann"):
        credentials.client_credentials(CONFIG, directory=tmp_path)
    with pytest.raises(ConfigError, match="belongs to cluster 'other'; use the CA of 'fleet'"):
        issue(tmp_path, Identity("fleet", Role.OPERATOR, "ann"), NOW)


def test_mismatched_keys_are_rejected(tmp_path: Path) -> None:
    """A certificate or CA with a mismatched key is refused before use."""
    ensure(tmp_path, "fleet", [(Role.MASTER, "m1"), (Role.MASTER, "m2")])
    first, second = (leaf_files(tmp_path, Role.MASTER, name) for name in ("m1", "m2"))
    first.key.write_bytes(second.key.read_bytes())
    with pytest.raises(ConfigError, match="cannot be used with"):
        credentials.load(first)
    (tmp_path / "authority.key").write_bytes(second.key.read_bytes())
    with pytest.raises(ConfigError, match="does not match"):
        issue(tmp_path, Identity("fleet", Role.MASTER, "m1"), NOW)


def test_certificate_does_not_outlive_its_ca(tmp_path: Path) -> None:
    """A certificate expires no later than its CA, and an expired CA issues nothing."""
    create_ca(tmp_path / "late", "fleet", NOW - datetime.timedelta(days=3_600))
    files = issue(tmp_path / "late", Identity("fleet", Role.READER, "x"), NOW)
    assert describe(files.certificate).valid_until == describe(files.ca).valid_until
    create_ca(tmp_path / "over", "fleet", NOW - datetime.timedelta(days=4_000))
    with pytest.raises(ConfigError, match="create a new CA"):
        issue(tmp_path / "over", Identity("fleet", Role.READER, "x"), NOW)
    found = [(files.ca, describe(tmp_path / "over" / "authority.crt"))]
    assert "authority.crt has expired; create a new CA" in certs_text(found, NOW)


def test_valid_certificates_are_not_reissued(tmp_path: Path) -> None:
    """A second run changes no file; missing or soon-expiring certificates are reissued."""
    ensure_cluster(tmp_path, CONFIG, ["w1"])
    before = {path.name: path.read_bytes() for path in tmp_path.iterdir()}
    stems = ("authority", "master-m1", "operator-admin", "worker-w1")
    assert set(before) == {f"{stem}.{kind}" for stem in stems for kind in ("crt", "key")}
    ensure_cluster(tmp_path, CONFIG, ["w1"])
    assert {path.name: path.read_bytes() for path in tmp_path.iterdir()} == before
    issue(tmp_path, Identity("fleet", Role.WORKER, "w1"), NOW, days=5)
    (tmp_path / "master-m1.key").unlink()
    ensure_cluster(tmp_path, CONFIG, ["w1"])
    for role, name in ((Role.WORKER, "w1"), (Role.MASTER, "m1")):
        assert has_valid_certificate(tmp_path, Identity("fleet", role, name), NOW)
    assert (tmp_path / "authority.crt").read_bytes() == before["authority.crt"]


def test_node_join_issues_a_certificate_or_names_the_missing_file(tmp_path: Path) -> None:
    """A worker's certificate is issued if the CA key is present; otherwise the error names the file needed."""
    ensure(tmp_path / "ours", "fleet", [(Role.OPERATOR, "ann")])
    first = LocalWorker("w4", tmp_path / "w4")
    first.ensure_certificate("fleet", tmp_path / "ours", WorkerSettings("w4"))
    assert has_valid_certificate(first.certificates, Identity("fleet", Role.WORKER, "w4"), NOW)
    assert not list(first.certificates.glob("operator-*"))
    assert first.operator_certificates() == tmp_path / "ours"
    (tmp_path / "ours" / "authority.key").unlink()
    first.ensure_certificate("fleet", tmp_path / "ours", WorkerSettings("w4"))
    with pytest.raises(LocalError, match=r"worker-w5.crt.*authority.key.*--id w5"):
        LocalWorker("w5", tmp_path / "w5").ensure_certificate("fleet", tmp_path / "ours", WorkerSettings("w5"))


@pytest.mark.skipif(sys.platform == "win32", reason="Windows has no modes")
def test_a_key_is_never_readable_by_others(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A key file is created with mode 0600, not restricted afterwards, whatever the umask."""
    modes: list[int] = []
    really_open = os.open

    def noting(path: object, flags: int, mode: int = 0o777, **rest: object) -> int:
        if str(path).endswith(".key.new"):
            modes.append(mode)
        return really_open(path, flags, mode, **rest)  # type: ignore[arg-type]

    monkeypatch.setattr(os, "open", noting)
    ensure(tmp_path, "fleet", [(Role.WORKER, "w1")])
    assert modes == [0o600, 0o600]


CLUSTER_TOML = """[masters.m1]
grpc_address = "{grpc}:7101"
peer_address = "{peer}:7151"
http_address = "{http}:7201"
[worker]
grpc_address = "{worker}:7301"
[security]
mode = "{mode}"
"""


@pytest.mark.parametrize("exposed", ["grpc", "peer", "worker"])
@pytest.mark.parametrize("host", ["10.0.0.1", "fleet-7.example", "[2001:db8::1]"])
def test_plaintext_requires_loopback_addresses(exposed: str, host: str) -> None:
    """Plaintext requires loopback addresses and mutual TLS does not; HTTP may listen anywhere."""
    loopback = {"grpc": "127.0.0.1", "peer": "localhost", "http": host, "worker": "[::1]"}
    assert parse(CLUSTER_TOML.format(mode="plaintext", **loopback), "cluster.toml").security.mode == "plaintext"
    assert parse(CLUSTER_TOML.format(mode="mtls", **(loopback | {exposed: host})), "cluster.toml")
    with pytest.raises(ConfigError) as caught:
        parse(CLUSTER_TOML.format(mode="plaintext", **(loopback | {exposed: host})), "cluster.toml")
    (problem,) = caught.value.problems
    assert problem.startswith('cluster.toml:8: security.mode = "plaintext" with ')
    assert host in problem
    assert 'use "mtls", or loopback addresses only' in problem


def test_security_options_are_checked() -> None:
    """An unknown mode and an empty directory name are rejected with a message."""
    for text, expected in (
        ('mode = "none"', 'security.mode = "none" is not known; use "mtls" or "plaintext"'),
        ('directory = ""', 'security.directory = "" is not a directory; use'),
    ):
        with pytest.raises(ConfigError) as caught:
            parse(render(CONFIG) + f"[security]\n{text}\n", "cluster.toml")
        assert expected in str(caught.value)


def test_invalid_ids_are_refused(tmp_path: Path) -> None:
    """An id that is invalid, too long or a path creates no file."""
    create_ca(tmp_path, "fleet", NOW)
    for name in ("../x", "", "x" * 64, "a b"):
        with pytest.raises(InvalidRequest, match="cannot be the id"):
            issue(tmp_path, Identity("fleet", Role.READER, name), NOW)
    assert len(list(tmp_path.iterdir())) == 2
