"""The temporary directories of handler processes are never left behind."""

from pathlib import Path

import pytest

from worker_agent.common.process.temporary import create_directory, reset_prefix


def test_a_worker_removes_only_the_directories_of_its_previous_run(tmp_path: Path) -> None:
    mine, other = (Path(create_directory(reset_prefix(str(tmp_path), worker))) for worker in ("w1", "w2"))
    (other / "file").touch()
    (mine / "link").symlink_to(other)
    (mine / "locked/inner").mkdir(parents=True)
    (mine / "locked").chmod(0)
    reset_prefix(str(tmp_path), "w1")
    assert sorted(tmp_path.rglob("*")) == [other, other / "file"]


def test_a_worker_starts_while_its_former_processes_remove_their_directories(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A directory disappears between the listing and the check of its owner."""
    prefix = reset_prefix(str(tmp_path), "w1")
    monkeypatch.setattr("glob.glob", lambda pattern: [f"{prefix}-gone"])
    assert reset_prefix(str(tmp_path), "w1") == prefix
