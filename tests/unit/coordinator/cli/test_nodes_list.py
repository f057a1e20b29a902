"""Which workers `clusterctl nodes list` shows."""

import json
from unittest.mock import Mock

import pytest

from coordinator.api import records
from coordinator.cli import main as cli_main
from coordinator.common.console.session import Session


def test_workers_that_have_left_are_only_counted(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """The table has them with --all, and JSON always does."""
    states = {"w1": "active", "w2": "down", "w3": "left", "w4": "left"}
    views = [records.NodeView(node=records.Node(id=name, state=state)) for name, state in states.items()]
    client = Mock()
    client.nodes.list.return_value = records.ListNodesResponse(nodes=views)
    monkeypatch.setattr(Session, "client", lambda *_: client)

    def listed(*options: str) -> str:
        assert cli_main.run(["nodes", "list", *options]) == 0
        return capsys.readouterr().out

    _, *rows, summary = listed().splitlines()
    assert [row.split()[0] for row in rows] == ["w1", "w2"]
    assert summary == "2 workers have left; --all lists them"
    assert [row.split()[0] for row in listed("--all").splitlines()[1:]] == list(states)
    assert len(json.loads(listed("-o", "json"))["nodes"]) == 4
