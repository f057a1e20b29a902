"""Join a real master with tokens, and try to abuse them."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest
import requests
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding

from coordinator.api.v1.enrolment_pb2 import JoinResponse
from coordinator.cli.main import run
from coordinator.common.config.sections.alerts import ChannelSettings
from coordinator.common.config.settings import ClusterConfig, WorkerSettings
from coordinator.common.model.cron import CronJobSpec
from coordinator.common.model.errors import Forbidden, InvalidRequest, Unauthenticated
from coordinator.common.tls.certificates import Identity, Role, certificate_identity, create_signing_request
from coordinator.common.tls.provision import ensure
from coordinator.features.auth.enrolment.join import join_cluster, verify_response
from coordinator.features.auth.enrolment.token import JoinToken
from coordinator.local.local_cluster import LocalCluster
from coordinator.local.local_worker import LocalWorker
from tests.support.cluster import Cluster
from tests.support.forking import run_clusterctl
from tests.support.waiting import WAIT_S, wait_until
from tools.dev.bootstrap import clusterctl_arguments

SECRET = (("KEY", "only-for-masters"),)
APP = "from worker_agent import App\napp = App()\n@app.task()\nasync def hello(ctx) -> str:\n    return 'hi'\n"


def configure(config: ClusterConfig) -> ClusterConfig:
    job = CronJobSpec(id="job", schedule="@yearly", command=("true",), environment=SECRET)
    return replace(
        config,
        placement=replace(config.placement, shards=1, replicas=1),
        cron=replace(config.cron, jobs=(job,)),
        alerts=replace(config.alerts, channels=(ChannelSettings("hook", "json://127.0.0.1:1/only-for-masters"),)),
        provisioner=replace(config.provisioner, environment=SECRET),
        workers=(WorkerSettings(id="listed", zone="north"),),
    )


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    with Cluster(tmp_path_factory.mktemp("cluster"), masters=1, change=configure) as cluster:
        cluster.start(["m1"])
        cluster.add_worker("w1")
        cluster.wait_ready()
        yield cluster


@pytest.mark.smoke("join tokens")
def test_a_token_admits_one_worker_without_the_masters_secrets(cluster: LocalCluster, tmp_path: Path) -> None:
    """An interrupted join can be repeated, and a restart needs no token."""
    token, address = cluster.client().join_tokens.create(role="worker")
    config = join_cluster(address, token.encode(), "new", tmp_path / "a")
    assert config.masters == cluster.config.masters
    (tmp_path / "a" / "join.json").unlink()
    for text in (token.encode(), "", JoinToken(token.ca_hash).encode()):
        assert join_cluster(address, text, "new", tmp_path / "a") == config
    files = {path.name: path.read_text() for path in tmp_path.rglob("*.*")}
    assert set(files) == {"join.json", "authority.crt", "worker-new.crt", "worker-new.key"}
    assert "only-for-masters" not in files["join.json"]
    with pytest.raises(Forbidden, match="used up"):
        join_cluster(address, token.encode(), "second", tmp_path / "b")


def test_a_token_cannot_take_an_identity(cluster: LocalCluster, tmp_path: Path) -> None:
    """Members, masters, listed workers, enrolled ids and ids with their own token are protected, in any case."""
    tokens = cluster.client().join_tokens
    token, address = tokens.create(uses=9)
    named = {name: tokens.create(node_id=name)[0].encode() for name in ("promised", "w1")}
    join_cluster(address, token.encode(), "enrolled", tmp_path / "first")
    for name in ("w1", "W1", "m1", "listed", "Listed", "enrolled", "promised"):
        with pytest.raises(Forbidden, match=r"exists|reserved|taken"):
            join_cluster(address, token.encode(), name, tmp_path)
    with pytest.raises(Forbidden, match="w1 exists"):
        join_cluster(address, named["w1"], "w1", tmp_path)
    with pytest.raises(Forbidden, match="is for worker promised"):
        join_cluster(address, named["promised"], "other", tmp_path)
    assert join_cluster(address, tokens.create(node_id="listed")[0].encode(), "listed", tmp_path).worker.zone == "north"


def test_requests_and_responses_cannot_be_altered(cluster: LocalCluster, tmp_path: Path) -> None:
    """A request for the operator role yields a worker, and an attacker on the network can substitute nothing."""
    token, address = cluster.client().join_tokens.create(uses=9)
    url = f"http://{address}/join"
    names = x509.SubjectAlternativeName([x509.UniformResourceIdentifier(Identity("local", Role.OPERATOR, "x").uri)])
    builder = x509.CertificateSigningRequestBuilder(x509.Name([])).add_extension(names, critical=False)
    request = token.sign(
        "x", builder.sign(ec.generate_private_key(ec.SECP256R1()), SHA256()).public_bytes(Encoding.PEM)
    )
    other_id, other_key = (
        token.sign("y", request.signing_request),
        token.sign("x", create_signing_request(tmp_path / "k")),
    )
    other_id.signature = other_key.signature = request.signature
    invalid = (other_id, other_key, token.sign("z", b"junk"), token.sign("../z", request.signing_request))
    for body in (b"", b"\xff", *(each.SerializeToString() for each in invalid)):
        assert requests.post(url, body).status_code == 403
    audit = run_clusterctl("--config", cluster.config_path, "events", "audit").stdout
    assert re.search(r"anonymous  Join  denied .* from 127.0.0.1", audit)

    response = JoinResponse.FromString(requests.post(url, request.SerializeToString()).content)
    leaf = x509.load_pem_x509_certificate(response.certificate)
    assert certificate_identity(leaf) == Identity("local", Role.INSTANCE, "x")
    ensure(tmp_path, "local", [])
    ours, foreign = response.ca_certificate, (tmp_path / "authority.crt").read_bytes()
    response.ca_certificate = ours + foreign
    assert verify_response(response, request, token.ca_hash)[0] == ours
    for forged in (JoinResponse(), JoinResponse(ca_certificate=ours, certificate=foreign)):
        with pytest.raises(Unauthenticated):
            verify_response(forged, request, token.ca_hash)


def test_a_workers_details_have_its_peer_address(cluster: LocalCluster) -> None:
    """The operator needs it for firewall rules, and no configuration file has to name it."""
    logged = re.findall(r"ready: .* peer=(\S+)", cluster.process("w1").log.read_text())[-1]
    wait_until(lambda: logged in run_clusterctl("--config", cluster.config_path, "nodes", "show", "w1").stdout, "shown")


def test_the_list_shows_what_each_token_admits(cluster: LocalCluster, capsys: pytest.CaptureFixture[str]) -> None:
    """A shard worker may always be a gateway, and an instance only if its token says so."""
    tokens = cluster.client().join_tokens
    instance, _ = tokens.create(pools=["gpt"], uses=20)
    worker, _ = tokens.create(role="worker", node_id="w4")
    assert run(["--config", str(cluster.config_path), "nodes", "tokens", "list"]) == 0
    rows = [line.split()[:6] for line in capsys.readouterr().out.splitlines()]
    assert [instance.id, "any", "instance", "gpt", "no", "20"] in rows
    assert [worker.id, "w4", "worker", "any", "yes", "1"] in rows


def test_invalid_tokens(cluster: LocalCluster, tmp_path: Path) -> None:
    """Truncated, wrongly pinned, revoked and expired tokens leave no certificate behind."""
    tokens = cluster.client().join_tokens
    (short, address), (token, _) = tokens.create(ttl_s=1), tokens.create(uses=2)
    with pytest.raises(InvalidRequest, match="malformed"):
        join_cluster(address, token.encode()[:-1], "bad", tmp_path)
    with pytest.raises(Unauthenticated, match="pins"):
        join_cluster(address, replace(token, ca_hash=bytes(32)).encode(), "bad", tmp_path)
    assert run(["--config", str(cluster.config_path), "nodes", "tokens", "revoke", token.id]) == 0
    wait_until(lambda: all(each.id != short.id for each in tokens.list().tokens), "the token expires")
    for each in (token, short):
        with pytest.raises(Forbidden, match="expired or revoked"):
            join_cluster(address, each.encode(), "bad", tmp_path)
    assert not list(tmp_path.rglob("*.crt"))


def test_a_master_without_the_ca_key_keeps_the_token(cluster: LocalCluster, tmp_path: Path) -> None:
    """The error names the missing file, and the token still works afterwards."""
    token, address = cluster.client().join_tokens.create()
    key = cluster.certificates / "authority.key"
    moved = key.rename(tmp_path / "moved")
    try:
        with pytest.raises(Forbidden, match=r"authority\.key"):
            join_cluster(address, token.encode(), "early", tmp_path / "a")
    finally:
        moved.rename(key)
    join_cluster(address, token.encode(), "late", tmp_path / "b")


@pytest.mark.full
def test_node_join_and_leave_without_operator_key(
    cluster: LocalCluster, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """One command starts the app in the current directory, and a later join from elsewhere remembers it."""
    client, worker, address = (
        cluster.client(),
        LocalWorker("w9", tmp_path / "w9"),
        cluster.config.masters[0].http_address,
    )
    assert run(["--config", str(cluster.config_path), "nodes", "tokens", "create"]) == 0
    token = capsys.readouterr().out.strip()
    (tmp_path / "mine.py").write_text(APP)

    def tool(name: str, *arguments: str, cwd: Path = tmp_path) -> str:
        command = clusterctl_arguments(name, ["--id", "w9", "--dir", str(worker.directory), *arguments])
        result = run_clusterctl(*command, directory=cwd)
        return result.stdout + result.stderr

    try:
        assert "w9 joined" in tool("node-join", "--join", address, "--token", token, "--app", "mine:app", "--stateless")
        assert "nodes drain w9" in tool("node-leave")
        client.nodes.drain("w9")
        assert "is deregistered" in tool("node-leave")
        assert "w9 joined" in tool("node-join", cwd=tmp_path.parent)
        wait_until(lambda: "hello" in client.tasks.catalog().tasks, "the app is registered")
        assert client.tasks.submit("hello", {}).result(timeout_s=WAIT_S) == "hi"
    finally:
        if process := worker.process():
            process.kill()


def test_a_restart_needs_no_master(cluster: LocalCluster, tmp_path: Path) -> None:
    """A joined worker falls back to its saved configuration. This stops the master, so it runs last."""
    token, address = cluster.client().join_tokens.create()
    config = join_cluster(address, token.encode(), "offline", tmp_path)
    cluster.kill("m1")
    assert join_cluster(address, token.encode(), "offline", tmp_path) == config
