"""The commit loop on a real disk that is full."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.drivers.commit_loop import queued_stores
from tests.support.faults.small_disk import fill, small_disk
from tests.unit.worker_agent.cluster.storage.test_commit_loop import crash_image, recovered_keys
from worker_agent.cluster.storage import commit_log, database
from worker_agent.cluster.storage.interface import StoreFull


@pytest.mark.full
async def test_restart_on_a_full_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A store that cannot be recovered for lack of space is not corrupt, and opens once there is space."""
    monkeypatch.setattr(commit_log, "FREE_BYTES_MIN", 0)
    monkeypatch.setattr(database, "FLUSH_CHECKPOINT_PAGES", 2_000)  # Each flush must need more space.
    with small_disk(disk := tmp_path / "disk"):
        async with queued_stores(disk, 1) as [store]:
            await store.write({"a": bytes(200_000)})
            image, ballast = crash_image(disk), fill(disk)
            await store.write({"b": bytes(200_000)})  # This fits in the space that the log already has.
            with pytest.raises(StoreFull):
                await store.write({"refused": bytes(200_000)})
        with pytest.raises(StoreFull):
            await recovered_keys(image)
        ballast.unlink()
        assert await recovered_keys(image) == ["a"]
        assert await recovered_keys(disk) == ["a", "b"]
