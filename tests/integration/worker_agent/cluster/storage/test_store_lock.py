"""A shard's store is open in one process at a time."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.unit.worker_agent.cluster.storage.test_store import SHARD
from worker_agent.cluster.storage.files import StoreInUse
from worker_agent.cluster.storage.store import create_store, delete_store, open_store


def test_a_store_is_opened_once(tmp_path: Path) -> None:
    """A second opener is refused, in this process and in another one; so is its removal; closing frees it."""
    store = create_store(tmp_path / "shard-7.db", *SHARD)
    with pytest.raises(StoreInUse, match="already open"):
        open_store(store.path, *SHARD)
    with pytest.raises(StoreInUse):
        delete_store(store.path)
    with pytest.raises(FileExistsError):
        create_store(store.path, *SHARD)
    code = (
        "import sys, pathlib; from worker_agent.cluster.storage.store import open_store; "
        "open_store(pathlib.Path(sys.argv[1]), 7, 0, 1 << 64).close()"
    )
    other = subprocess.run([sys.executable, "-c", code, str(store.path)], capture_output=True, text=True, check=False)
    assert "StoreInUse" in other.stderr
    store.close()
    store.close()
    assert subprocess.run([sys.executable, "-c", code, str(store.path)], check=False).returncode == 0
