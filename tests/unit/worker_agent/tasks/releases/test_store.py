"""A worker runs only verified files, and removes none that it needs."""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from coordinator.api.v1.release_pb2 import AppVariable, Deployment, Release
from coordinator.apps.deployments.archive import PackedFile, hash_of, make_archive
from coordinator.apps.deployments.history import SAVED_DEPLOYMENT_NAME
from coordinator.common.model.errors import InvalidRequest
from worker_agent.tasks.releases.store import ReleaseStore

APP = "shop:app"
ARCHIVE = make_archive([PackedFile("shop.py", b"deployed", is_executable=False)])
HASH = hash_of(ARCHIVE)
DEPLOYMENT = Deployment(app=APP, release=Release(number=1), variables=[AppVariable(name="KEY", value="sk-secret")])


@pytest.fixture
def store(tmp_path: Path) -> Iterator[ReleaseStore]:
    with closing(ReleaseStore(tmp_path, tmp_path / "shown", fetch=AsyncMock(return_value=ARCHIVE))) as store:
        yield store


@pytest.fixture
def restarted(tmp_path: Path) -> Iterator[ReleaseStore]:
    """The same worker after a restart. It must not fetch anything."""
    with closing(ReleaseStore(tmp_path, tmp_path / "shown", fetch=AsyncMock(side_effect=AssertionError))) as store:
        yield store


async def unpack(store: ReleaseStore) -> Path:
    async with store.use(HASH) as directory:
        assert directory is not None
        return directory


def files_in(directory: Path) -> dict[str, str]:
    return {path.name: path.read_text() for path in directory.iterdir()}


@pytest.mark.parametrize("content", [b"", ARCHIVE[:-1], make_archive([])], ids=["empty", "torn", "another archive"])
async def test_a_stored_archive_must_match_its_hash(store: ReleaseStore, tmp_path: Path, content: bytes) -> None:
    """A corrupt copy is not passed on, and is replaced when it is needed."""
    await store.obtain(HASH)
    (tmp_path / "archives" / HASH).write_bytes(content)
    assert await store.read(HASH) is None
    assert await store.obtain(HASH) == ARCHIVE
    assert await store.read(HASH) == ARCHIVE


@pytest.mark.parametrize("name", [HASH[:-1], "../deployment.key"])
async def test_only_a_whole_hash_names_an_archive(store: ReleaseStore, name: str) -> None:
    """The name comes from another machine."""
    with pytest.raises(InvalidRequest):
        await store.read(name)


async def test_a_path_does_not_reveal_the_whole_hash(store: ReleaseStore) -> None:
    """Whoever reads a traceback could otherwise fetch the archive."""
    assert HASH not in str(await unpack(store))


async def test_a_release_is_unpacked_anew_after_a_restart(store: ReleaseStore, restarted: ReleaseStore) -> None:
    """Nothing remains of what a crash has left."""
    directory = await unpack(store)
    (directory / "shop.py").write_text("torn")
    (directory / "stray.py").touch()
    assert files_in(await unpack(restarted)) == {"shop.py": "deployed"}


async def test_pruning_keeps_a_release_until_its_last_use_ends(store: ReleaseStore) -> None:
    """A trial may end while a cron job uses the same files."""
    async with store.use(HASH):
        directory = await unpack(store)
        await store.prune()
        assert directory.exists()
    await store.prune()
    assert not directory.exists()
    assert await store.read(HASH) is None


async def test_pruning_keeps_what_any_keeper_names(store: ReleaseStore) -> None:
    """Both the archive and its files stay."""
    store.keepers += [lambda: ["other"], lambda: [HASH]]
    directory = await unpack(store)
    await store.prune()
    assert directory.exists()
    assert await store.read(HASH) == ARCHIVE


async def test_a_pruned_release_can_be_used_again(store: ReleaseStore) -> None:
    """A rollback needs that."""
    await unpack(store)
    await store.prune()
    assert files_in(await unpack(store)) == {"shop.py": "deployed"}


async def test_a_deployment_is_saved_encrypted(store: ReleaseStore, restarted: ReleaseStore, tmp_path: Path) -> None:
    """It survives a restart, but not a change of the worker's app."""
    await store.save_deployment(DEPLOYMENT)
    assert b"sk-secret" not in (tmp_path / SAVED_DEPLOYMENT_NAME).read_bytes()
    assert await restarted.load_deployment(APP) == DEPLOYMENT
    assert await restarted.load_deployment("blog:app") is None


async def test_a_deployment_is_forgotten_once_the_cluster_has_no_release(store: ReleaseStore) -> None:
    """The cluster may have been restored from before its first one."""
    await store.save_deployment(DEPLOYMENT)
    await store.save_deployment(Deployment(app=APP))
    assert await store.load_deployment(APP) is None


async def test_a_failure_to_save_a_deployment_is_not_raised(store: ReleaseStore, tmp_path: Path) -> None:
    """The release is already serving."""
    (tmp_path / SAVED_DEPLOYMENT_NAME).mkdir()
    await store.save_deployment(DEPLOYMENT)
    assert await store.load_deployment(APP) is None


async def test_without_confinement_the_modes_make_a_release_read_only(tmp_path: Path) -> None:
    """What a handler wrote there would be on one machine only, and be lost with the next deployment."""
    fetch = AsyncMock(return_value=ARCHIVE)
    with closing(ReleaseStore(tmp_path, tmp_path / "shown", fetch, is_confined=False)) as store:
        directory = await unpack(store)
        assert not any(path.stat().st_mode & 0o222 for path in (directory, directory / "shop.py"))
        await store.prune()
        assert not directory.exists()
