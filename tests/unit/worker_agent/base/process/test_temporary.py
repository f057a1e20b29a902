"""The temporary directories of handler processes are never left behind."""

from pathlib import Path

from worker_agent.base.process.temporary import create_directory, reset_root


def test_a_worker_removes_only_the_directories_of_its_previous_run(tmp_path: Path) -> None:
    mine, other = (Path(create_directory(reset_root(tmp_path / worker))) for worker in ("w1", "w2"))
    (other / "file").touch()
    (mine / "link").symlink_to(other)
    (mine / "locked/inner").mkdir(parents=True)
    (mine / "locked").chmod(0)
    reset_root(tmp_path / "w1")
    assert not any((tmp_path / "w1").iterdir())
    assert (other / "file").exists()


def test_a_link_that_a_handler_has_left_is_not_followed(tmp_path: Path) -> None:
    """The worker would otherwise delete its own data, or put workspaces there."""
    (tmp_path / "shards").mkdir()
    (tmp_path / "shards/data").touch()
    (tmp_path / "tmp").symlink_to(tmp_path / "shards")
    create_directory(reset_root(tmp_path))
    assert [path.name for path in (tmp_path / "shards").iterdir()] == ["data"]
