"""Which [llm] settings and variables a release gets."""

from __future__ import annotations

from pathlib import Path
from unittest import mock

import pytest

from coordinator.api.v1.release_pb2 import AppVariable, Deployment, Release
from coordinator.cli.deploy.command import _find_release
from coordinator.cli.deploy.plan import describe_lost_variables, plan_directory
from coordinator.common.config.loader import render
from coordinator.common.console.session import Session
from coordinator.common.model.errors import DefiniteError
from coordinator.dev.app import EXAMPLE_APP
from coordinator.dev.machine import Machine, new_cluster

DEPLOYED = '{"model": "deployed"}'


@pytest.mark.parametrize(
    ("table", "expected"),
    [
        ("", DEPLOYED),
        ('[llm]\napi_key = "secret"', DEPLOYED),
        ('[llm]\nmodel = "from the join"', DEPLOYED),
        ('[llm]\nmodel = "edited"\napi_key = "secret"', '{"model": "edited"}'),
        ("[llm]", "{}"),
    ],
)
def test_only_a_table_that_the_operator_wrote_changes_the_model(tmp_path: Path, table: str, expected: str) -> None:
    """A deployment from a laptop or from a machine that joined long ago must not undo a change."""
    machine = Machine(tmp_path, "2")
    machine.joined_llm = '{"model": "from the join"}'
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
    session = mock.Mock()
    session.client().releases_of().releases = [Release(number=1)]
    with pytest.raises(DefiniteError, match="run `clusterctl deploy` in a directory"):
        _find_release(session, "shop:app", None)
