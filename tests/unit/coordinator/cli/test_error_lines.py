"""How a command prints an error with several problems."""

import click
import pytest

from coordinator.common.console.errors import report_errors
from coordinator.common.console.session import Session
from coordinator.common.model.errors import ConfigError


def test_each_problem_has_a_line(capsys: pytest.CaptureFixture[str]) -> None:
    """A newline within a problem is still escaped."""
    with pytest.raises(click.exceptions.Exit), report_errors(Session()):
        raise ConfigError(["first\nforged", "second"])
    assert capsys.readouterr().err == "error: first\\nforged\nerror: second\n"
