"""A backup of a shard whose only copy is corrupt."""

import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from coordinator.api.v1.state_pb2 import ExportGap
from coordinator.common.model import HASH_SPACE
from coordinator.common.model.errors import CorruptData
from tests.unit.worker_agent.cluster.storage.test_store import SHARD, write
from worker_agent.cluster.state.export import ShardExport
from worker_agent.cluster.storage.store import ShardStore, create_store

USERS = ["ann", *(f"user{number}" for number in range(20))]
KEYS = "abc"
ANN = "user = CAST('ann' AS BLOB)"


@pytest.mark.parametrize(
    ("damage", "lost_keys", "gap"),
    [
        (f"UPDATE entries SET value = x'00' WHERE {ANN} AND key = x'62'", "b", ExportGap(user="ann", key="b")),
        (f"DELETE FROM entries WHERE {ANN} AND key = x'62'", "b", ExportGap(user="ann")),
        (f"UPDATE entries SET key = x'e3' WHERE {ANN} AND key = x'63'", "c", ExportGap(user="ann")),
        (f"UPDATE users SET bytes = 0 WHERE {ANN}", KEYS, ExportGap()),
    ],
    ids=["value", "row", "key", "user"],
)
def test_only_what_is_corrupt_is_left_out(tmp_path: Path, damage: str, lost_keys: str, gap: ExportGap) -> None:
    """The export names it, reports the corruption, and has every other row once."""
    path = tmp_path / "store"
    with closing(create_store(path, *SHARD)) as store:
        for user in USERS:
            write(store, user, dict.fromkeys(KEYS, b"1"))
    with closing(sqlite3.connect(path)) as connection, connection:
        connection.execute(damage)

    errors: list[CorruptData] = []
    with closing(ShardStore(path)) as store:
        batches = list(ShardExport(store.reader(), HASH_SPACE, errors.append).batches(0))

    exported = [(page.user, item.key) for batch in batches for page in batch.users for item in page.items]
    intact = [(user, key) for user in USERS for key in KEYS if user != "ann" or key not in lost_keys]
    assert sorted(exported) == sorted(intact)
    assert [each for batch in batches for each in batch.gaps] == [gap]
    assert errors
