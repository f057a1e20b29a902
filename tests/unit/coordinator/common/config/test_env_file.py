"""Files of environment variables."""

from pathlib import Path

import pytest

from coordinator.common.config.env_file import EnvironmentFile, read_env_file, with_variables
from coordinator.common.model.errors import ConfigError


def test_values_are_taken_literally(tmp_path: Path) -> None:
    """Quotes, `export` and comments work as in a shell, but a password keeps its `$` and `#`."""
    path = tmp_path / "worker.env"
    path.write_bytes(b'\xef\xbb\xbfexport A=1 # one\r\n\n# note\nB="x${A}$y"\nC=p#q=\nD=\nKEY="two\nlines"\n\n')
    assert read_env_file(path) == {"A": "1", "B": "x${A}$y", "C": "p#q=", "D": "", "KEY": "two\nlines"}


@pytest.mark.parametrize("line", ["sk-secret", 'KEY="sk-secret', "KEY sk-secret"])
def test_a_bad_line_is_named_but_not_quoted(tmp_path: Path, line: str) -> None:
    """The error gives the line's number, and nothing of its text."""
    path = tmp_path / "worker.env"
    path.write_text(f"A=1\n\n\n{line}\n")
    with pytest.raises(ConfigError, match="line 4: expected NAME=value") as raised:
        read_env_file(path)
    assert "sk-secret" not in str(raised.value)


def test_a_variable_that_is_set_comes_back_equal(tmp_path: Path) -> None:
    """Its old value goes, and the other lines stay."""
    path = tmp_path / "worker.env"
    value = "a'b\"c\\n\\\r\n$d #é"
    path.write_text(with_variables("# note\nKEY=old\nOTHER=1", {"KEY": value}), encoding="utf-8")
    assert read_env_file(path) == {"KEY": value, "OTHER": "1"}
    assert path.read_text(encoding="utf-8").startswith("# note\nOTHER=1\n")


def test_reading_again_follows_the_file(tmp_path: Path) -> None:
    """An edit counts. A removed variable is gone even if systemd had loaded it, and an overridden one comes back."""
    path = tmp_path / "worker.env"
    path.write_text("EDITED=1\nREMOVED=1\nPATH=/opt/bin\n")
    file = EnvironmentFile(path, {"EDITED": "1", "REMOVED": "1", "PATH": "/bin"})
    assert file.read_environment() == {"EDITED": "1", "REMOVED": "1", "PATH": "/opt/bin"}
    path.write_text("EDITED=2\nADDED=2\n")
    assert file.read_environment() == {"EDITED": "2", "ADDED": "2", "PATH": "/bin"}
    path.unlink()
    with pytest.raises(ConfigError, match="cannot be read"):
        file.read_environment()
