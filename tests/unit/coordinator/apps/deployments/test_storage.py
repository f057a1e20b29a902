"""Archives are verified wherever they come from, and are kept for as long as a deployment may need them."""

from collections.abc import AsyncIterator
from unittest.mock import AsyncMock, MagicMock, Mock

import pytest

from coordinator.api.v1.app_pb2 import GetArchiveRequest
from coordinator.apps.deployments import storage
from coordinator.apps.deployments.archive import hash_of
from coordinator.apps.deployments.storage import ArchiveStorage
from coordinator.common.model.errors import CorruptData, Unreachable
from coordinator.features.blobs import transfer

APP = "shop:app"
ARCHIVE = b"the app's files"
HASH = hash_of(ARCHIVE)
ALTERED = b"other files"


class Cluster:
    """Two shard workers, and the shard with the archives. A blob's content stands for its reference."""

    def __init__(self) -> None:
        self.blobs: dict[str, bytes] = {}
        self.copies: dict[str, bytes] = {}
        """By the worker's address."""
        self.shard_reads = 0
        self.calls = AsyncMock(clock=Mock())
        self.calls.connect.side_effect = lambda address, _: Mock(channel=address, streams=0)
        targets = [(0, 0, Mock(address=address)) for address in ("w1", "w2")]
        self.calls.map.table.return_value = Mock(targets=lambda: targets)

    async def set_name(self, name: str, content: bytes | None) -> None:
        if content is None:
            del self.blobs[name]
        else:
            self.blobs[name] = content

    async def list_page(self, prefix: str, *_: object) -> tuple[dict[str, bytes], str]:
        return {name: content for name, content in self.blobs.items() if name.startswith(prefix)}, ""

    def stub(self, address: str) -> Mock:
        return Mock(GetArchive=lambda request, **_: self._get_archive(address, request))

    def _get_archive(self, address: str, request: GetArchiveRequest) -> MagicMock:
        content = self.copies.get(address)
        if content is None and request.reads_shard:
            self.shard_reads += 1
            content = ARCHIVE
        if content is None:
            raise Unreachable("no copy")
        stream = MagicMock()
        stream.__aiter__.return_value = [Mock(data=content)]
        return stream


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch) -> Cluster:
    async def download(_: object, content: bytes) -> AsyncIterator[bytes]:
        yield content

    cluster = Cluster()
    monkeypatch.setattr(storage, "RemoteBlobs", lambda *_: cluster)
    monkeypatch.setattr(storage, "AppServiceStub", cluster.stub)
    monkeypatch.setattr(transfer, "upload", AsyncMock(side_effect=lambda _, content: content))
    monkeypatch.setattr(transfer, "download", download)
    return cluster


@pytest.fixture
def archives(cluster: Cluster) -> ArchiveStorage:
    return ArchiveStorage(cluster.calls)


async def test_an_archive_from_the_shard_must_match_its_hash(cluster: Cluster, archives: ArchiveStorage) -> None:
    """Its name proves nothing."""
    await archives.store(ARCHIVE, app=APP, number=1)
    assert await archives.read_shard(HASH) == ARCHIVE
    cluster.blobs = dict.fromkeys(cluster.blobs, ALTERED)
    with pytest.raises(CorruptData):
        await archives.read_shard(HASH)


async def test_an_archive_from_a_worker_must_match_its_hash(cluster: Cluster, archives: ArchiveStorage) -> None:
    """One intact copy is enough."""
    cluster.copies = {"w1": ALTERED, "w2": ALTERED}
    with pytest.raises(CorruptData):
        await archives.fetch(HASH)
    cluster.copies["w2"] = ARCHIVE
    assert await archives.fetch(HASH) == ARCHIVE


@pytest.mark.parametrize("holder", ["w1", "w2"])
async def test_a_copy_needs_neither_the_masters_nor_the_shard(
    cluster: Cluster, archives: ArchiveStorage, monkeypatch: pytest.MonkeyPatch, holder: str
) -> None:
    """That holds whichever worker is asked first."""
    monkeypatch.setattr("random.shuffle", list.sort)
    cluster.calls.map.poll.side_effect = Unreachable("no master")
    cluster.copies[holder] = ARCHIVE
    assert await archives.fetch(HASH) == ARCHIVE
    assert not cluster.shard_reads


async def test_the_shard_is_read_if_no_worker_has_a_copy(archives: ArchiveStorage) -> None:
    """None has one at the first trial."""
    assert await archives.fetch(HASH) == ARCHIVE


@pytest.mark.parametrize(
    ("app", "number", "is_kept"),
    [
        pytest.param(APP, 1, False, id="no longer in the history"),
        pytest.param(APP, 2, True, id="in the history"),
        pytest.param(APP, 3, False, id="never became current"),
        pytest.param(APP, 4, True, id="overtaken during its trial"),
        pytest.param(APP, 5, True, id="under way"),
        pytest.param("blog:app", 1, True, id="another app"),
    ],
)
async def test_pruning_keeps_what_may_be_needed(
    cluster: Cluster, archives: ArchiveStorage, app: str, number: int, is_kept: bool
) -> None:
    """The history has releases 2 to 4, of which only the first has this archive."""
    await archives.store(ARCHIVE, app=app, number=number)
    await archives.prune(APP, {2: HASH, 3: "other", 4: "other"})
    assert bool(cluster.blobs) == is_kept
