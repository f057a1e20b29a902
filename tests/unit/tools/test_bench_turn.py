"""The turn benchmark reports what it could not measure, and continues."""

from unittest.mock import AsyncMock, Mock

import pytest

from tools.benchmarks.turn.benchmark import Caller, reporting_failure
from tools.dev.environment import InstallError


async def test_a_turn_that_loses_state_is_a_failed_case(capsys: pytest.CaptureFixture[str]) -> None:
    emit = Mock()
    with reporting_failure(emit, "ours", {"steps": 3}):
        await Caller(AsyncMock(return_value=1)).load(clients=64, steps=3, duration_s=10)
    emit.assert_called_once_with("ours", "failed", 1, "cases", {"steps": 3})
    assert "turn 2 of user0 returned 1" in capsys.readouterr().err


def test_a_peer_that_cannot_be_installed_is_skipped(capsys: pytest.CaptureFixture[str]) -> None:
    emit = Mock()
    with reporting_failure(emit, "restate", {}):
        raise InstallError("npm not found")
    emit.assert_not_called()
    assert capsys.readouterr().err == "skipping restate: npm not found\n"
