"""A daemon uses only a directory that is new, or has this release's format."""

from pathlib import Path

import pytest

from coordinator.common.model.errors import CorruptData, UpgradeRequired
from coordinator.common.runtime.data_format import FORMAT, check_formats
from coordinator.common.runtime.lock import DirectoryLock


def test_a_prepared_directory_gets_the_format(tmp_path: Path) -> None:
    """What an installation leaves there, including a disk that is mounted for the shards, is no data."""
    directory = tmp_path / "w1"
    for name in ("lost+found", "certificates", "shards/lost+found"):
        (directory / name).mkdir(parents=True)
    (directory / "token").touch()
    check_formats(tmp_path)
    with DirectoryLock(directory):
        (directory / "assignment.bin").touch()
    assert (directory / "format").read_text() == f"{FORMAT}\n"
    check_formats(tmp_path)


@pytest.mark.parametrize(
    ("content", "error", "message"),
    [
        (f"{FORMAT + 1}\n", UpgradeRequired, "run the release that wrote it, or a later one"),
        ("", CorruptData, "no format number"),
        ("one", CorruptData, "no format number"),
    ],
)
def test_another_format_is_refused(tmp_path: Path, content: str, error: type[Exception], message: str) -> None:
    """A later release may name its files differently, so the number alone decides."""
    (tmp_path / "format").write_text(content)
    with pytest.raises(error, match=message):
        DirectoryLock(tmp_path).acquire()
    assert [path.name for path in tmp_path.iterdir()] == ["format"]
