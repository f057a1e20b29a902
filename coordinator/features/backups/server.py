"""Take a backup on the leader whenever the newest one is too old, and report on them."""

from __future__ import annotations

import asyncio
import logging
import sys
from asyncio.subprocess import PIPE
from collections.abc import Iterator
from contextlib import suppress

from coordinator.api.v1.backup_pb2 import ListBackupsRequest, ListBackupsResponse, ScheduledBackup
from coordinator.api.v1.backup_pb2_grpc import BackupServiceServicer, add_BackupServiceServicer_to_server
from coordinator.api.v1.cluster_pb2 import CONSISTENCY_STALE
from coordinator.common.config.loader import render
from coordinator.common.model.errors import CoordinatorError
from coordinator.common.runtime.backoff import backoff_s
from coordinator.core.machine.backup import NONCE_DIGITS
from coordinator.core.machine.state import State
from coordinator.core.serving import Call, Master, Problem, ServerPart, Service, require_leader, wait_out_hold
from coordinator.features.backups.location import Location, is_postdated, new_backup
from coordinator.features.monitoring.monitor import Monitor
from coordinator.features.monitoring.registry import CLUSTER

WRITER_MODULE = "coordinator.cli.backup.scheduled"
"""It runs in a process of its own, because this one's event loop serves Raft."""
WAIT_S_MIN, WAIT_S_MAX = 5.0, 300.0
"""Bounds of the wait after a failure. The first is also the time that workers get to find a new leader."""
OVERDUE_INTERVALS = 1.5

_log = logging.getLogger(__name__)


class Backups(BackupServiceServicer):
    """The schedule of backups, and BackupService."""

    def __init__(self, master: Master) -> None:
        self._master = master
        self._settings = master.config.backup
        self._cluster = ""
        self._newest_ms = 0
        self._running: ScheduledBackup | None = None
        self._failure = ""

    async def ListBackups(self, request: ListBackupsRequest, context: Call) -> ListBackupsResponse:
        require_leader(self._master)
        running = self._running
        stored = await self._list() if self._settings.url else []
        is_missing = running and all(each.name != running.name for each in stored)
        return ListBackupsResponse(backups=[*stored, running] if running and is_missing else stored)

    async def _list(self) -> list[ScheduledBackup]:
        """List the backups with this cluster's name, including those from before a restore.

        Also record the time of the newest one that this cluster took itself.
        """
        name, state = self._master.config.name, await self._master.read(CONSISTENCY_STALE, None)
        if not state.cluster_id:
            raise CoordinatorError("the cluster is not initialized yet")
        backups = await asyncio.to_thread(lambda: Location(self._settings.url).backups(name))
        self._cluster = f"{name}-{state.cluster_id[:NONCE_DIGITS]}"
        own = (each.taken_unix_ms for each in backups if each.cluster == self._cluster and not is_postdated(each))
        self._newest_ms = max(own, default=0)
        return backups

    @property
    def _age_s(self) -> float:
        return (self._master.clock.wall_ms() - self._newest_ms) / 1_000

    async def run(self) -> None:
        """Take backups until the term ends."""
        failures, wait_s, self._failure = 0, WAIT_S_MIN, ""
        await wait_out_hold(self._master)  # The backups of a trial would be mistaken for the newest.
        while self._settings.url:
            await asyncio.sleep(min(wait_s, WAIT_S_MAX, self._settings.interval_s))
            try:
                await self._list()
                if self._age_s >= self._settings.interval_s:
                    await self._take(new_backup(self._cluster, self._master.clock.wall_ms()))
                failures, wait_s, self._failure = 0, self._settings.interval_s - self._age_s, ""
            except (CoordinatorError, OSError) as error:
                _log.warning("the scheduled backup failed: %s", error)
                failures, self._failure = failures + 1, str(error)
                wait_s = backoff_s(failures, WAIT_S_MIN, WAIT_S_MAX)

    async def _take(self, backup: ScheduledBackup) -> None:
        config = await asyncio.to_thread(render, self._master.config, all_secrets=True)
        # Without -P it would import from the working directory, where handlers may write.
        arguments = "-P", "-m", WRITER_MODULE, self._master.self_id, backup.cluster, backup.name
        process = await asyncio.create_subprocess_exec(sys.executable, *arguments, stdin=PIPE, stderr=PIPE)
        self._running = backup
        try:
            _, output = await process.communicate(config.encode())
        finally:
            self._running = None
            with suppress(ProcessLookupError):
                process.kill()
        if process.returncode:
            last_line = output.decode(errors="replace").strip().rpartition("\n")[2]
            raise CoordinatorError(last_line or f"its process ended with status {process.returncode}")
        self._newest_ms = backup.taken_unix_ms
        _log.info("took the backup %s", backup.name)

    async def publish(self) -> None:
        """Keep the metrics current until the term ends, also while a backup hangs."""
        await wait_out_hold(self._master)
        while self._settings.url:
            await asyncio.sleep(self._master.config.monitoring.interval_s)
            self._master.shared(Monitor).publish(
                CLUSTER,
                backup_age=1_000 * self._age_s if self._newest_ms else None,
                backup_overdue=float(self._age_s > OVERDUE_INTERVALS * self._settings.interval_s),
            )

    def problems(self, state: State) -> Iterator[Problem]:
        """Yield that the only copy has no backup, or why the latest attempt failed."""
        has_one_copy = bool(state.shards) and state.settings.replicas == 1
        if has_one_copy and not self._settings.url and self._settings.warn_if_missing:
            yield Problem(
                "the data has one copy and no scheduled backup, so it is lost with its disk; set [backup] url in "
                "cluster.toml, or add machines; if you take backups yourself, set [backup] warn_if_missing = false",
                is_critical=False,
            )
        if self._failure and self._master.leader_id == self._master.self_id:
            yield Problem(f"the scheduled backup failed, and is tried again: {self._failure}", is_critical=False)


PART = ServerPart(
    services=[
        Service(
            "coordinator.api.v1.BackupService",
            lambda master: master.shared(Backups),
            add_BackupServiceServicer_to_server,
        )
    ],
    leader_tasks=[lambda master: master.shared(Backups).run(), lambda master: master.shared(Backups).publish()],
    diagnose=lambda master, state: master.shared(Backups).problems(state),
)
