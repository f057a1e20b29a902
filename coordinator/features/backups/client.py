"""Ask the leader about the scheduled backups."""

from __future__ import annotations

from coordinator.api.v1.backup_pb2 import ListBackupsRequest, ScheduledBackup
from coordinator.api.v1.backup_pb2_grpc import BackupServiceStub
from coordinator.common.rpc.blocking import blocking
from coordinator.common.rpc.connection import BlockingNamespace, Namespace


class AsyncBackupsClient(Namespace):
    """The backups at the cluster's `backup.url`."""

    async def scheduled(self) -> list[ScheduledBackup]:
        """Return the backups, oldest first, including one that is being taken."""
        found = await self._masters.call(lambda link: link.stub(BackupServiceStub).ListBackups, ListBackupsRequest())
        return list(found.backups)


class BackupsClient(BlockingNamespace[AsyncBackupsClient]):
    """The blocking form of `AsyncBackupsClient`."""

    _ASYNC = AsyncBackupsClient

    scheduled = blocking(AsyncBackupsClient.scheduled)
