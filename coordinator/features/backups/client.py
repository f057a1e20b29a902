"""Ask the leader about the scheduled backups."""

from __future__ import annotations

from coordinator.api.v1.backup_pb2 import (
    BackupDestination,
    ListBackupDestinationsRequest,
    ListBackupsRequest,
    ScheduledBackup,
)
from coordinator.api.v1.backup_pb2_grpc import BackupServiceStub
from coordinator.common.rpc.blocking import blocking
from coordinator.common.rpc.connection import BlockingNamespace, Namespace


class AsyncBackupsClient(Namespace):
    """The backups at the cluster's `backup.url`."""

    async def scheduled(self) -> list[ScheduledBackup]:
        """Return the backups, oldest first, including one that is being taken."""
        found = await self._masters.call(lambda link: link.stub(BackupServiceStub).ListBackups, ListBackupsRequest())
        return list(found.backups)

    async def destinations(self) -> list[BackupDestination]:
        """Return the masters that have a `backup.url`, the one whose schedule counts first."""
        request = ListBackupDestinationsRequest()
        found = await self._masters.call(lambda link: link.stub(BackupServiceStub).ListBackupDestinations, request)
        return list(found.destinations)


class BackupsClient(BlockingNamespace[AsyncBackupsClient]):
    """The blocking form of `AsyncBackupsClient`."""

    _ASYNC = AsyncBackupsClient

    scheduled = blocking(AsyncBackupsClient.scheduled)
    destinations = blocking(AsyncBackupsClient.destinations)
