"""A shard worker has a copy of every app's current archive."""

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable
from typing import Any, cast

import pytest

from coordinator.api.v1.release_pb2 import Deployment, Release
from coordinator.common.model.errors import Unreachable
from tests.support.fakes.releases import FakeReleases
from worker_agent.tasks.releases.mirror import RETRY_S, ReleaseMirror


class Store:
    """A `ReleaseStore` without files."""

    def __init__(self) -> None:
        self.keepers: list[Callable[[], Iterable[str]]] = []
        self.hashes: set[str] = set()
        self.unavailable: set[str] = set()

    async def obtain(self, archive_hash: str) -> None:
        if archive_hash in self.unavailable:
            raise Unreachable("its shard is down")
        self.hashes.add(archive_hash)

    async def prune(self) -> None:
        self.hashes &= {each for keeper in self.keepers for each in keeper()}


@pytest.fixture
def store() -> Store:
    return Store()


@pytest.fixture
async def masters(virtual_time: None, store: Store) -> AsyncIterator[FakeReleases]:
    masters: Any = FakeReleases()
    mirroring = asyncio.create_task(ReleaseMirror(cast(Any, store), masters, catalog=masters).run())
    yield masters
    mirroring.cancel()
    await asyncio.wait([mirroring])


def deployment(app: str, number: int) -> Deployment:
    return Deployment(app=app, release=Release(number=number, archive_hash=f"{app} {number}"))


async def test_only_the_current_archives_are_kept(masters: FakeReleases, store: Store) -> None:
    """A release of an installed package has none."""
    await masters.deploy(deployment("shop", 1))
    await masters.deploy(deployment("blog", 1))
    await masters.deploy(deployment("shop", 2))
    await masters.deploy(Deployment(app="installed", release=Release(number=1)))
    assert store.hashes == {"shop 2", "blog 1"}


async def test_a_failed_copy_is_repeated(masters: FakeReleases, store: Store) -> None:
    """It holds up no other app meanwhile."""
    store.unavailable.add("shop 1")
    await masters.deploy(deployment("shop", 1))
    await masters.deploy(deployment("blog", 1))
    await asyncio.sleep(RETRY_S)
    assert store.hashes == {"blog 1"}
    store.unavailable.clear()
    await asyncio.sleep(RETRY_S)
    assert store.hashes == {"shop 1", "blog 1"}
