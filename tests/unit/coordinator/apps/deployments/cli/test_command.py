"""A release becomes current only after it has been stored and proved."""

from pathlib import Path
from unittest.mock import MagicMock, Mock

import click
import pytest

from coordinator.api.v1.catalog_pb2 import Catalog
from coordinator.api.v1.release_pb2 import AppReleases, Deployment, Release
from coordinator.apps.deployments.cli import command, proof, releases
from coordinator.common.console.session import Session
from coordinator.common.model.errors import ConfigError, DefiniteError

APP = "shop:app"


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch) -> Mock:
    """Stands in for the command's calls and proofs. The app has one release and a task, and passes every proof."""
    release = Release(number=1, pools=["chat"])
    cluster = MagicMock()
    cluster.current.return_value = Deployment(app=APP, release=release)
    cluster.releases_of.return_value = AppReleases(releases=[release])
    cluster.report.refusal = ""
    cluster.find_dependents.return_value = []
    outline = Mock(pools=["chat"], catalog=Catalog)
    cluster.on_shard_worker.return_value = outline
    monkeypatch.setattr(proof, "sample_of_app", Mock())
    monkeypatch.setattr(proof, "rehearse_plan", Mock(return_value=(outline, cluster.report)))
    monkeypatch.setattr(proof, "report_text", Mock())
    monkeypatch.setattr(proof, "report_to_plain", Mock(return_value={}))
    monkeypatch.setattr(proof, "find_dependents", cluster.find_dependents)
    monkeypatch.setattr(proof, "Trials", Mock(return_value=cluster))
    monkeypatch.setattr(command, "show_paths", Mock())
    monkeypatch.setattr(command, "watch", Mock())
    return cluster


def deploy(cluster: Mock, *options: str, verb: click.Command = releases.reload) -> None:
    session = Mock(spec=Session, client=lambda _: cluster)
    with verb.make_context(verb.name, ["--app", APP, *options], obj=session) as context:
        verb.invoke(context)


def changes(cluster: Mock) -> list[str]:
    return [name for name, _, _ in cluster.method_calls if name in ("upload", "commit", "prune")]


def test_the_archive_is_stored_before_the_commit(cluster: Mock) -> None:
    """The command may be killed at any time."""
    deploy(cluster)
    assert changes(cluster) == ["upload", "commit", "prune"]


@pytest.mark.parametrize(
    "fault",
    [
        pytest.param({"report.refusal": "a task would fail"}, id="rehearsal"),
        pytest.param({"find_dependents.return_value": ["a schedule needs a removed task"]}, id="dependents"),
        pytest.param({"on_pools.side_effect": DefiniteError("ImportError")}, id="trial"),
    ],
)
def test_a_release_that_fails_a_proof_is_committed_only_by_force(cluster: Mock, fault: dict[str, object]) -> None:
    """Its record then says so."""
    cluster.configure_mock(**fault)
    with pytest.raises(ConfigError, match="nothing was deployed"):
        deploy(cluster)
    assert changes(cluster) == ["upload"]
    deploy(cluster, "--force")
    (committed,) = cluster.commit.call_args.args
    assert committed.release.is_forced


@pytest.mark.parametrize("release", [Release(), Release(number=1, llm="{}"), Release(number=1, archive_hash="a")])
def test_a_reload_takes_nothing_from_its_machine(
    cluster: Mock, release: Release, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its checkout may be stale. An app without a release stays without one."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "shop.py").write_text("stale = True")
    release.pools[:] = ["chat"]
    cluster.current.return_value = Deployment(app=APP, release=release)
    deploy(cluster)
    (committed,) = cluster.commit.call_args.args
    assert committed.release.archive_hash == release.archive_hash
    assert committed.release.llm == release.llm
    assert committed.release.is_removal == (not release.number)


def test_a_dry_run_changes_nothing(cluster: Mock) -> None:
    """It does not even store the archive."""
    with pytest.raises(click.exceptions.Exit):
        deploy(cluster, "--dry-run")
    assert not changes(cluster)


def test_a_rollback_calls_no_model(cluster: Mock, monkeypatch: pytest.MonkeyPatch) -> None:
    """That holds even if it sets a variable."""
    monkeypatch.setenv("GREETING", "hi")
    trials = Mock(return_value=cluster)
    monkeypatch.setattr(proof, "Trials", trials)
    deploy(cluster, "1", "--env", "GREETING", verb=releases.rollback)
    _, plan = trials.call_args.args
    assert not plan.calls_models


def test_a_removal_keeps_the_model(cluster: Mock) -> None:
    """A machine without an [llm] of its own would change to the default one."""
    release = cluster.current.return_value.release
    release.llm = '{"model": "deployed"}'
    deploy(cluster, verb=releases.remove)
    (committed,) = cluster.commit.call_args.args
    assert committed.release.is_removal
    assert committed.release.llm == release.llm
