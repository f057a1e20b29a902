"""BackupService on the masters."""

from __future__ import annotations

from coordinator.api.v1 import backup_pb2 as api
from coordinator.api.v1.backup_pb2_grpc import BackupServiceServicer, add_BackupServiceServicer_to_server
from coordinator.core.serving import Call, Master, ServerPart, Service, require_leader
from coordinator.features.backups.destination import OwnDestination
from coordinator.features.backups.schedule import BackupScheduler


class BackupService(BackupServiceServicer):
    """Implements backup.proto."""

    def __init__(self, master: Master) -> None:
        self._master = master
        self._own = master.shared(OwnDestination)
        self._scheduler = master.shared(BackupScheduler)

    async def ListBackups(self, request: api.ListBackupsRequest, context: Call) -> api.ListBackupsResponse:
        if request.is_local:
            return api.ListBackupsResponse(backups=await self._own.backups())
        require_leader(self._master)
        return api.ListBackupsResponse(backups=await self._scheduler.backups())

    async def ListBackupDestinations(
        self, request: api.ListBackupDestinationsRequest, context: Call
    ) -> api.ListBackupDestinationsResponse:
        if request.is_local:
            own = await self._own.describe()
            return api.ListBackupDestinationsResponse(destinations=[own] if own else [])
        require_leader(self._master)
        await self._scheduler.survey()
        return api.ListBackupDestinationsResponse(destinations=self._scheduler.destinations)

    async def TakeBackup(self, request: api.TakeBackupRequest, context: Call) -> api.TakeBackupResponse:
        return api.TakeBackupResponse(backup=await self._own.take())


PART = ServerPart(
    services=[Service("coordinator.v1.BackupService", BackupService, add_BackupServiceServicer_to_server)],
    tasks=[lambda master: master.shared(BackupScheduler).remember_destinations()],
    leader_tasks=[lambda master: master.shared(BackupScheduler).run()],
    diagnose=lambda master, state: master.shared(BackupScheduler).problems(state),
)
