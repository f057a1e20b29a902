"""One master's `backup.url`, as used by that master or by the leader. Methods raise CoordinatorError."""

from __future__ import annotations

import asyncio
import logging
import sys
from pathlib import Path
from subprocess import PIPE

from coordinator.api.v1.backup_pb2 import (
    BackupDestination,
    ListBackupDestinationsRequest,
    ListBackupsRequest,
    ScheduledBackup,
    TakeBackupRequest,
)
from coordinator.api.v1.backup_pb2_grpc import BackupServiceStub
from coordinator.api.v1.cluster_pb2 import CONSISTENCY_LINEARIZABLE, CONSISTENCY_STALE
from coordinator.common.config.loader import render
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model.errors import CoordinatorError, RefusalReason, Refused
from coordinator.common.rpc.errors import translate_rpc_errors
from coordinator.common.runtime.processes import run_process
from coordinator.core.machine.backup import NONCE_DIGITS
from coordinator.core.machine.state import State
from coordinator.core.serving import Master
from coordinator.features.backups.location import TIMEOUT_S, Location, new_backup
from coordinator.features.policy.machine import effective_config

WRITER_MODULE = "coordinator.cli.backup.scheduled"
"""It runs in a process of its own, because this one's event loop serves Raft."""
DESCRIBE_TIMEOUT_S = 2.0

_log = logging.getLogger(__name__)


def cluster_label(config: ClusterConfig, state: State) -> str:
    """Return the `cluster` of the backups that this cluster takes."""
    if not state.cluster_id:
        raise Refused(RefusalReason.PRECONDITION, "the cluster is not initialized yet")
    return f"{config.name}-{state.cluster_id[:NONCE_DIGITS]}"


class OwnDestination:
    """This master's destination. Get it with `master.shared(OwnDestination)`."""

    def __init__(self, master: Master) -> None:
        self._master = master
        self._url = master.config.backup.url
        self._running: ScheduledBackup | None = None

    async def describe(self) -> BackupDestination | None:
        """Return this master's schedule, or None if it has no destination."""
        if not self._url:
            return None
        state = await self._master.read(CONSISTENCY_STALE, None)
        settings = effective_config(self._master.config, state).backup
        return BackupDestination(master_id=self._master.self_id, interval_s=settings.interval_s, keep=settings.keep)

    async def backups(self) -> list[ScheduledBackup]:
        """List the backups with this cluster's name, including an unfinished one and those from before a restore."""
        if not self._url:
            return []
        running = self._running
        try:
            stored = await asyncio.to_thread(self._list_stored)
        except CoordinatorError as error:
            raise Refused(RefusalReason.PRECONDITION, str(error)) from None
        if running and all(each.name != running.name for each in stored):
            return [*stored, running]
        return stored

    def _list_stored(self) -> list[ScheduledBackup]:
        config = self._master.config
        location = Location(self._url)
        location.require_present()
        stored = location.backups(config.name)
        if config.backup.warn_if_missing and location.shares_disk_with(
            Path(config.data_directory, self._master.self_id)
        ):
            for backup in stored:
                backup.is_beside_data = True
        return stored

    async def take(self) -> ScheduledBackup:
        """Write a backup, and delete the oldest."""
        # An outdated `keep` could delete too many.
        state = await self._master.read(CONSISTENCY_LINEARIZABLE, None)
        if not self._url:
            raise Refused(RefusalReason.PRECONDITION, "this master has no backup.url")
        if state.settings.is_on_hold:
            raise Refused(RefusalReason.PRECONDITION, "the cluster is on hold; run `clusterctl resume` first")
        if self._running:
            raise Refused(RefusalReason.PRECONDITION, f"{self._running.name} is still being taken")
        config = effective_config(self._master.config, state)
        backup = new_backup(cluster_label(config, state), self._master.clock.wall_ms())
        backup.is_unfinished = True
        self._running = backup
        try:
            await self._run_writer(config, backup)
        except OSError as error:
            raise Refused(RefusalReason.PRECONDITION, f"cannot start its process: {error}") from None
        finally:
            self._running = None
        # Only the stored file's name tells whether it is partial.
        for stored in await self.backups():
            if stored.name.startswith(Path(backup.name).stem):
                stored.taken_unix_ms = backup.taken_unix_ms  # A name has only whole seconds.
                _log.info("took the backup %s", stored.name)
                return stored
        raise Refused(RefusalReason.PRECONDITION, f"{backup.name} was written, but is not listed; check backup.url")

    async def _run_writer(self, config: ClusterConfig, backup: ScheduledBackup) -> None:
        text = await asyncio.to_thread(render, config, all_secrets=True)
        # Without -P it would import from the working directory, where handlers may write.
        command = [sys.executable, "-P", "-m", WRITER_MODULE, self._master.self_id, backup.cluster, backup.name]
        writer = await run_process(command, input_data=text.encode(), stdout=None, stderr=PIPE)
        if writer.returncode:
            last_line = writer.stderr.decode(errors="replace").strip().rpartition("\n")[2]
            problem = last_line or f"its process ended with status {writer.returncode}"
            raise Refused(RefusalReason.PRECONDITION, problem)


class RemoteDestination:
    """Another master's `OwnDestination`."""

    def __init__(self, master: Master, other_id: str) -> None:
        self._id = other_id
        self._stub = BackupServiceStub(master.channel(other_id))

    async def describe(self) -> BackupDestination | None:
        """See `OwnDestination.describe`."""
        request = ListBackupDestinationsRequest(is_local=True)
        with translate_rpc_errors(self._id):
            response = await self._stub.ListBackupDestinations(request, timeout=DESCRIBE_TIMEOUT_S)
        return response.destinations[0] if response.destinations else None

    async def backups(self) -> list[ScheduledBackup]:
        """See `OwnDestination.backups`."""
        with translate_rpc_errors(self._id):
            response = await self._stub.ListBackups(ListBackupsRequest(is_local=True), timeout=TIMEOUT_S)
        return list(response.backups)

    async def take(self) -> ScheduledBackup:
        """See `OwnDestination.take`. It has no deadline: the channel's keepalive ends the call if the master dies."""
        with translate_rpc_errors(self._id):
            response = await self._stub.TakeBackup(TakeBackupRequest())
        return response.backup
