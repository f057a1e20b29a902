"""A proxy's reload command, run as a real process."""

from pathlib import Path

import pytest

from coordinator.fleet.tasks.edge.config_file import ConfigFile, ReloadFailed


def test_a_failed_reload_is_retried_and_a_successful_one_is_not(tmp_path: Path) -> None:
    """The reload command here succeeds once each time a directory is created."""
    file = ConfigFile(tmp_path / "proxy.conf", f'rmdir "{tmp_path / "ready"}"')
    with pytest.raises(ReloadFailed, match="exited with status"):
        file.update("one")
    (tmp_path / "ready").mkdir()
    assert file.update("one")
    assert not file.update("one")
    assert [path.read_text() for path in tmp_path.iterdir()] == ["one"]
