"""The releases on a worker's disk: archives, their unpacked files, and the deployment that it last ran.

Invariants:

1. An archive is verified whenever it is read, and is unpacked anew after each start. So a crash leaves no torn file.
2. `prune` removes only what none of the `keepers` names, and what is not in `use`.
"""

from __future__ import annotations

import asyncio
import logging
import os
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, suppress
from pathlib import Path

from cryptography.exceptions import InvalidTag

from coordinator.api.v1.release_pb2 import Deployment
from coordinator.apps.deployments.archive import check_hash, hash_of, make_read_only, unpack
from coordinator.apps.deployments.history import SAVED_DEPLOYMENT_NAME
from coordinator.apps.deployments.variables import decrypt, encrypt
from coordinator.common.model.errors import ConfigError
from coordinator.common.runtime.files import make_private_directory, read_if_exists, remove_tree, write_durably

KEY_BYTES = 32
DIRECTORY_NAME_CHARS = 16


_log = logging.getLogger(__name__)


class ReleaseStore:
    """Bound to one event loop.

    Args:
        private: A directory that only the worker can read.
        shown: A directory that its handlers and jobs can read, but not change.
        fetch: Returns the archive with a hash from the cluster. It may raise CoordinatorError.
        is_confined: Whether their confinement protects `shown`. Otherwise the files' modes do.
    """

    def __init__(
        self, private: Path, shown: Path, fetch: Callable[[str], Awaitable[bytes]], *, is_confined: bool = True
    ) -> None:
        self.keepers: list[Callable[[], Iterable[str]]] = []
        """Each returns the hashes that a part of the worker still needs."""
        self._archives = private / "archives"
        self._deployment_path = private / SAVED_DEPLOYMENT_NAME
        self._key_path = private / "deployment.key"
        self._shown = shown
        self._fetch = fetch
        self._is_confined = is_confined
        self._uses = Counter[str]()
        self._unpacked: set[str] = set()
        # One thread orders all work on these files, even that of a caller who has been cancelled.
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="releases")

    def close(self) -> None:
        """End the thread."""
        self._thread.shutdown(wait=False)

    async def read(self, archive_hash: str) -> bytes | None:
        """Return this worker's copy of an archive, if it has an intact one. Raises CoordinatorError."""
        check_hash(archive_hash)
        return await self._run(self._read, archive_hash)

    async def obtain(self, archive_hash: str) -> bytes:
        """Return an archive, and keep a copy of it. Raises CoordinatorError."""
        content = await self.read(archive_hash)
        if content is None:
            content = await self._fetch(archive_hash)
            await self._run(self._write, archive_hash, content)
        return content

    @asynccontextmanager
    async def use(self, archive_hash: str) -> AsyncIterator[Path | None]:
        """Yield the directory with a release's files, or None for an empty hash. Raises CoordinatorError."""
        if not archive_hash:
            yield None
            return
        self._uses[archive_hash] += 1
        try:
            if not await self._run(self._unpacked.__contains__, archive_hash):
                await self._run(self._unpack, archive_hash, await self.obtain(archive_hash))
            yield self._directory_of(archive_hash)
        finally:
            self._uses -= Counter([archive_hash])

    async def prune(self) -> None:
        """Remove the releases that are no longer needed."""
        needed = {*self._uses, *(each for keeper in self.keepers for each in keeper())}
        with suppress(ConfigError):
            await self._run(self._prune, needed)

    async def load_deployment(self, app: str) -> Deployment | None:
        """Return what `save_deployment` has stored for an app, unless that is missing or damaged."""
        return await self._run(self._load_deployment, app)

    async def save_deployment(self, deployment: Deployment) -> None:
        """Remember a deployment for a start without masters. A failure is only logged."""
        try:
            await self._run(self._save_deployment, deployment)
        except ConfigError as error:
            _log.warning("%s", error)

    async def _run[T](self, function: Callable[..., T], *arguments: object) -> T:
        try:
            return await asyncio.get_running_loop().run_in_executor(self._thread, function, *arguments)
        except OSError as error:
            raise ConfigError([f"cannot store a release in the data directory: {error.strerror}"]) from None

    def _directory_of(self, archive_hash: str) -> Path:
        # Tracebacks show this path, and the whole hash would let their readers fetch the archive.
        return self._shown / archive_hash[:DIRECTORY_NAME_CHARS]

    def _read(self, archive_hash: str) -> bytes | None:
        content = read_if_exists(self._archives / archive_hash)
        return content if content and hash_of(content) == archive_hash else None

    def _write(self, archive_hash: str, content: bytes) -> None:
        make_private_directory(self._archives)
        write_durably(self._archives / archive_hash, content)

    def _unpack(self, archive_hash: str, content: bytes) -> None:
        if archive_hash not in self._unpacked:
            make_private_directory(self._shown.parent)
            remove_tree(self._directory_of(archive_hash))
            unpack(content, self._directory_of(archive_hash))
            if not self._is_confined:
                make_read_only(self._directory_of(archive_hash))
            self._unpacked.add(archive_hash)

    def _prune(self, needed: Collection[str]) -> None:
        self._unpacked.intersection_update(needed)
        for directory in set(self._shown.glob("*")).difference(map(self._directory_of, needed)):
            remove_tree(directory)
        for archive in self._archives.glob("*"):
            if archive.name not in needed:
                archive.unlink()

    def _load_deployment(self, app: str) -> Deployment | None:
        try:
            return decrypt(self._deployment_path.read_bytes(), app=app, key=self._key_path.read_bytes())
        except OSError, InvalidTag, ValueError:
            return None

    def _save_deployment(self, deployment: Deployment) -> None:
        if not deployment.release.number:
            self._deployment_path.unlink(missing_ok=True)
            return
        # As with users' secrets, the key is on the same disk. It keeps the values out of a search or a copied file.
        if not self._key_path.exists():
            write_durably(self._key_path, os.urandom(KEY_BYTES))
        write_durably(self._deployment_path, encrypt(deployment, app=deployment.app, key=self._key_path.read_bytes()))
