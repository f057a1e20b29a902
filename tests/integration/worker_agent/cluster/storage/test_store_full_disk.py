"""A shard's store on a real disk that is full."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from tests.unit.worker_agent.cluster.storage.test_store import SHARD, scrub, write
from tests.unit.worker_agent.cluster.storage.test_store_corruption import DISK_BYTES, small_disk, split_store_of
from worker_agent.cluster.storage.interface import StateItem, StoreFull
from worker_agent.cluster.storage.store import StoreSettings, create_store, open_store


@pytest.mark.full
@pytest.mark.skipif(sys.platform != "linux", reason="needs tmpfs")
def test_a_full_disk_refuses_writes_and_is_used_again(tmp_path: Path) -> None:
    """On a real file system without room: StoreFull, reads and reopening work, and with room again writes do."""
    disk = tmp_path / "disk"
    with small_disk(disk):
        settings = StoreSettings(checkpoint_pages=20)
        store, ballast = create_store(disk / "shard.db", *SHARD, settings), disk / "ballast"
        ballast.write_bytes(bytes(DISK_BYTES // 4))
        written, refused = 0, 0
        while refused < 5:
            try:
                written = write(store, f"user-{written % 30}", {"a": b"%d" % written, f"b{written}": bytes(300)})
            except StoreFull:
                refused += 1
        with pytest.raises(StoreFull):
            store.try_write()
        position = store.position()
        reader = store.reader()
        assert reader.get(f"user-{(written - 1) % 30}", ["a"]) == [StateItem("a", b"%d" % (written - 1), written)]
        with pytest.raises(StoreFull):
            split_store_of(store, disk)
        store = open_store(disk / "shard.db", *SHARD, settings)
        assert store.position().last == position.last
        ballast.unlink()
        for _ in range(50):
            write(store, "ann", {"a": b"1"})
        scrub(store)
        store.close()
