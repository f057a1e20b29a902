"""A shard worker's copy of the cluster's keys. It is saved, so that a restart does not need the masters."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from google.protobuf.message import DecodeError

from coordinator.api.v1.keys_pb2 import ClusterKeys, GetClusterKeysRequest, GetClusterKeysResponse
from coordinator.api.v1.keys_pb2_grpc import KeyServiceStub
from coordinator.common.model.errors import CoordinatorError, NotPrimary
from coordinator.common.rpc.digests import CLUSTER_KEYS
from coordinator.common.rpc.masters import Masters
from coordinator.common.rpc.table_cache import TableCache
from coordinator.common.runtime.background import BackgroundTasks
from coordinator.common.runtime.files import read_if_exists, write_durably
from coordinator.common.runtime.threads import in_thread

KEYS_FILE = "cluster-keys.bin"
POLL_S = 1.0
FETCH_PAUSE_S = 0.05
FETCH_TIMEOUT_S = 3.0

_log = logging.getLogger(__name__)


class KeyCache(TableCache):
    """Polls the masters for the keys. A stateless instance never starts it, and so never has them.

    Args:
        directory: The worker's private data directory.
        cluster_id: Returns the cluster that the worker belongs to, or "" before its first session.
    """

    def __init__(self, masters: Masters, directory: Path, cluster_id: Callable[[], str]) -> None:
        super().__init__(CLUSTER_KEYS, masters.digests, interval_s=POLL_S, pause_s=FETCH_PAUSE_S)
        self._masters = masters
        self._path = directory / KEYS_FILE
        self._cluster_id = cluster_id
        self._known = GetClusterKeysResponse()
        self._saving = asyncio.Lock()
        self._tasks = BackgroundTasks()

    async def start(self) -> None:
        """Load the saved keys and start polling the masters."""
        with suppress(DecodeError):
            data = await in_thread(read_if_exists, self._path)
            saved = GetClusterKeysResponse.FromString(data or b"")
            if saved.cluster_id == self._cluster_id():
                self._known = saved
        self.start_polling()

    async def stop(self) -> None:
        """Stop polling the masters."""
        await asyncio.gather(self.close(), self._tasks.close())

    def current(self) -> ClusterKeys:
        """Return the keys. Raises NotPrimary, which callers retry, until they have arrived."""
        if not self._known.digest:
            self.refresh_soon()
            raise NotPrimary(f"this worker has not received the cluster's keys yet: {self._problem or 'try again'}")
        return self._known.keys

    async def _update(self) -> None:
        if not self._cluster_id():  # Only a worker that has joined the cluster may fetch the keys.
            return
        response = await self._masters.call(
            lambda link: link.stub(KeyServiceStub).GetClusterKeys, GetClusterKeysRequest(), FETCH_TIMEOUT_S
        )
        if response.cluster_id != self._cluster_id():
            raise CoordinatorError(f"the masters belong to another cluster, {response.cluster_id}")
        self._digest = response.digest
        if response != self._known:
            self._known = response
            self._tasks.spawn(self._save())  # A hung disk must not delay the next rotation.

    async def _save(self) -> None:
        async with self._saving:
            try:
                await in_thread(write_durably, self._path, self._known.SerializeToString())
            except OSError as error:
                _log.warning("cannot save %s: %s", self._path, error.strerror)
