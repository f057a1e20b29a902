"""The temporary directories of handler processes and tasks are created only on demand, and never left behind."""

import os
from pathlib import Path

from worker_agent.process.confinement.private import claim_prefix, create_directory
from worker_agent.sdk.temporary import PrivateFiles, private_paths


def test_a_worker_removes_only_the_directories_of_its_previous_run(tmp_path: Path) -> None:
    mine, other = (Path(create_directory(claim_prefix(str(tmp_path), worker))) for worker in ("w1", "w2"))
    (other / "file").touch()
    (mine / "link").symlink_to(other)
    (mine / "locked/inner").mkdir(parents=True)
    (mine / "locked").chmod(0)
    claim_prefix(str(tmp_path), "w1")
    assert sorted(tmp_path.rglob("*")) == [other, other / "file"]


async def test_a_task_has_a_directory_only_from_its_first_use_to_its_end(tmp_path: Path) -> None:
    async with PrivateFiles():
        assert not os.listdir(tmp_path)
        (directory,) = private_paths(str(tmp_path))
        assert os.listdir(tmp_path) == [os.path.basename(directory)]
    assert not os.listdir(tmp_path)
    assert not private_paths(str(tmp_path))
