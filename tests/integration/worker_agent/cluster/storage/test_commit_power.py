"""Power loss between any two system calls of a commit loop, using the recorder of test_store_power.py."""

from __future__ import annotations

import asyncio
import json
import random
import shutil
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from tests.integration.worker_agent.cluster.storage.test_store_power import Disk, recorded, say
from tests.support.drivers.commit_loop import QueuedStore, queued_stores
from tests.unit.worker_agent.cluster.storage.test_commit_loop import recovered_keys
from worker_agent.cluster.storage.commit_log import COMMIT_LOG_NAME
from worker_agent.cluster.storage.operations import TruncateLog
from worker_agent.cluster.storage.pools import Pools

pytestmark = pytest.mark.campaign

SHARDS = 3
LOG_BYTES = 4_000
CUTS = 40


def main(path: Path, seed: int) -> None:
    """Write to several stores, and print which keys must and must not survive."""
    rng, pool = random.Random(seed), ThreadPoolExecutor(1)

    async def announce(shard_id: int, key: str, state: str) -> None:
        # Use the only I/O thread, because the parser cannot read interleaved system calls.
        await asyncio.wrap_future(pool.submit(say, shard_id=shard_id, key=key, state=state))

    async def write(shard_id: int, store: QueuedStore) -> None:
        for key in map(str, range(15 * shard_id)):
            if rng.random() < 0.1:
                await store.run(TruncateLog(await store.append({key: b""}) - 1))
                await announce(shard_id, key, "absent")
            else:
                await store.write({key: rng.randbytes(rng.randrange(400))})
                await announce(shard_id, key, "present")

    async def run() -> None:
        commits: Any = Mock(run=partial(asyncio.get_running_loop().run_in_executor, pool))
        async with queued_stores(path.parent, SHARDS, LOG_BYTES, Pools(commits, pool, pool, pool)) as stores:
            stores[-1].queue.store.make_compact()
            for store in stores:
                store.queue.buffer.reader().applied()
            await asyncio.gather(*(write(shard_id, store) for shard_id, store in enumerate(stores, 1)))

    asyncio.run(run())


@pytest.mark.skipif(sys.platform != "linux", reason="needs strace")
@pytest.mark.parametrize("seed", [1, 2, 3])
def test_commit_loop_survives_power_loss(tmp_path: Path, seed: int) -> None:
    """Acknowledged appends and truncations survive while the ring wraps, stores flush and the worker stops."""
    events = recorded(tmp_path, seed, __name__)
    frames = [event for event in events if event.name == COMMIT_LOG_NAME and any(event.data)]
    assert sum(len(event.data) for event in frames) > 3 * LOG_BYTES
    begin = next(number for number, event in enumerate(events) if event.call == "said")
    rng, disk, promised = random.Random(seed), Disk(), []
    cuts = set(rng.sample(range(begin, len(events)), CUTS))
    for number, event in enumerate(events):
        disk.take(event)
        if event.call == "said":
            promised.append(json.loads(event.data))
        if number in cuts:
            disk.cut_power(image := tmp_path / "image", rng)
            keys = {shard_id: asyncio.run(recovered_keys(image, shard_id)) for shard_id in range(1, SHARDS + 1)}
            for each in promised:
                assert (each["key"] in keys[each["shard_id"]]) == (each["state"] == "present"), (number, each)
            shutil.rmtree(image)
