"""Which [llm] settings and variables a release gets."""

from __future__ import annotations

from pathlib import Path
from unittest import mock

import pytest

from coordinator.api.v1.release_pb2 import AppVariable, Deployment, Release
from coordinator.apps.deployments.cli.plan import (
    change_variables,
    describe_changes,
    describe_lost_variables,
    plan_copy,
    plan_directory,
)
from coordinator.apps.deployments.cli.releases import choose_target
from coordinator.apps.deployments.selection import CannotPack
from coordinator.common.config.loader import render
from coordinator.common.console.session import Session
from coordinator.common.model.errors import DefiniteError
from coordinator.local.app import EXAMPLE_APP
from coordinator.local.machine import Machine, new_cluster

DEPLOYED = '{"model": "deployed"}'


@pytest.mark.parametrize(
    ("table", "expected"),
    [
        ("", DEPLOYED),
        ('[llm]\napi_key = "secret"', DEPLOYED),
        ('[llm]\nmodel = "edited"\napi_key = "secret"', '{"model": "edited"}'),
        ("[llm]", "{}"),
    ],
)
def test_only_a_table_that_the_operator_wrote_changes_the_model(tmp_path: Path, table: str, expected: str) -> None:
    """A deployment from a laptop must not undo a change."""
    machine = Machine(tmp_path, "2")
    machine.create()
    machine.config_path.write_text(render(machine.at_host(new_cluster(), "127.0.0.1")) + table)
    current = Deployment(app=EXAMPLE_APP, release=Release(number=1, llm=DEPLOYED))
    assert plan_directory(Session(config_path=machine.config_path), current).deployment.release.llm == expected


def test_a_value_that_only_the_env_file_has_is_named(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The operator may have replaced a key there, and expect the deployment to bring it."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / ".env").write_text("SAME=old\nROTATED=new\nADDED=new\n")
    variables = [AppVariable(name=name, value="old") for name in ("SAME", "ROTATED")]
    deployment = Deployment(release=Release(archive_hash="a"), variables=variables)
    assert "file's ADDED, ROTATED, run" in describe_lost_variables(mock.MagicMock(), deployment)


def test_a_rollback_of_the_first_release_says_how_to_restore_the_old_code() -> None:
    with pytest.raises(DefiniteError, match="run `clusterctl deploy` in a directory"):
        choose_target(Deployment(), [Release(number=1)], None)


def test_a_rollback_has_the_earlier_code_and_the_current_variables() -> None:
    """A revoked key must not return. The number is that of a new release."""
    earlier = Release(number=1, archive_hash="a", llm=DEPLOYED, pools=["old"])
    variables = [AppVariable(name="KEY", value="rotated")]
    current = Deployment(release=Release(number=5, archive_hash="b", pools=["new"]), variables=variables)
    planned = plan_copy(mock.Mock(), current, earlier).deployment
    assert planned.release.number == 6
    assert planned.release.archive_hash == earlier.archive_hash
    assert planned.release.llm == earlier.llm
    assert planned.release.pools == earlier.pools
    assert planned.variables == current.variables


def test_the_wrong_directory_cannot_replace_the_deployed_files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The release would have no code."""
    monkeypatch.chdir(tmp_path)
    current = Deployment(app="shop:app", release=Release(number=1, archive_hash="a"))
    with pytest.raises(CannotPack, match="run this in the app's directory"):
        plan_directory(mock.Mock(find_config=lambda: None), current)


def test_a_variable_is_removed_only_from_the_named_pool() -> None:
    """Naming a pool that lacks it is an error, or the operator would believe that the key is gone."""
    common = AppVariable(name="KEY")
    deployment = Deployment(variables=[common, AppVariable(name="KEY", pool="billing")])
    change_variables(deployment, pool="billing", values={}, unset=["KEY"])
    assert list(deployment.variables) == [common]
    with pytest.raises(DefiniteError, match="no deployed variable KEY"):
        change_variables(deployment, pool="billing", values={}, unset=["KEY"])


def test_the_list_of_changes_shows_no_secret() -> None:
    """An address may contain one too."""
    release = Release(llm='{"base_url": "https://ann:secret@proxy"}')
    new = Deployment(release=release, variables=[AppVariable(name="KEY", value="secret")])
    assert list(describe_changes(Deployment(), new)) == ["llm.base_url changes", "variable KEY is set"]
