"""Reload the app of `clusterctl dev` whenever its files change.

Invariant: the latest change is always answered, with the new version or with an error. It abandons a reload that is in
progress, because that one has older files, and its import may never end.
"""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import aclosing, contextmanager, suppress

from coordinator.api import records
from coordinator.apps.dev.data_files import DataFiles
from coordinator.apps.dev.terminal import Terminal
from coordinator.apps.dev.watcher import SourceWatcher
from coordinator.client import AsyncClusterClient
from coordinator.common.model.errors import CoordinatorError, Unreachable
from coordinator.local.local_cluster import LocalCluster

SLOW_RELOAD_S = 5.0
SLOW_RELOAD = "the import or a startup hook is still running, and the old code serves; save again to start over"


@contextmanager
def reloading_on_change(
    cluster: LocalCluster, worker_ids: Sequence[str], *, data_files: DataFiles, terminal: Terminal
) -> Iterator[None]:
    """Watch and reload in the background during the block. The workers must be serving."""
    deployments = cluster.client().deployments
    apps = [deployments.get(worker_id) for worker_id in worker_ids]
    for listed in deployments.list():
        if listed.app == apps[0].app and listed.releases and not listed.releases[0].is_removal:
            advice = "run `clusterctl releases remove`, and start this command again"
            terminal.say(f"the app runs a deployed release, so edits have no effect; {advice}", "warning: ")
    reloader = _AutoReloader(cluster, apps, data_files=data_files, terminal=terminal)
    loop = asyncio.new_event_loop()
    running = loop.create_task(reloader.run())

    def run_until_cancelled() -> None:
        with asyncio.Runner(loop_factory=lambda: loop), suppress(asyncio.CancelledError):
            loop.run_until_complete(running)

    thread = threading.Thread(target=run_until_cancelled, name="reload")
    thread.start()
    try:
        yield
    finally:
        terminal.mute()  # Nothing prints any more, and the thread must not wait for that.
        loop.call_soon_threadsafe(running.cancel)
        thread.join()


class _AutoReloader:
    def __init__(
        self, cluster: LocalCluster, apps: Sequence[records.WorkerApp], *, data_files: DataFiles, terminal: Terminal
    ) -> None:
        self._cluster = cluster
        self._terminal = terminal
        self._apps = {app.worker_id: app for app in apps}
        """What each worker serves."""
        self._names = self._served_names()
        """The tasks and pipelines that have not been reported as removed."""
        self._has_changed = asyncio.Event()
        self._watcher = SourceWatcher(apps[0], data_files, warn=terminal.say)
        if len({app.version for app in apps}) > 1:  # A file was saved while the workers were starting.
            self._has_changed.set()

    async def run(self) -> None:
        loop = asyncio.get_running_loop()
        masters = [master.grpc_address for master in self._cluster.config.masters]
        async with AsyncClusterClient(masters, credentials=self._cluster.credentials()) as client:
            with self._watcher.watching(lambda: loop.call_soon_threadsafe(self._has_changed.set)):
                await self._has_changed.wait()
                while True:
                    self._has_changed.clear()
                    async with asyncio.TaskGroup() as group:
                        reloading = group.create_task(self._reload_all(client))
                        await self._has_changed.wait()
                        reloading.cancel()

    async def _reload_all(self, client: AsyncClusterClient) -> None:
        """Reload all workers at once, which is faster than in turn, and say how it went."""
        self._forget_exited_workers()
        if not self._apps:
            self._terminal.say("every worker has exited; stop this command and start it again", "error: ")
            return
        started_s = time.monotonic()
        slow_notice = asyncio.get_running_loop().call_later(SLOW_RELOAD_S, self._terminal.say, SLOW_RELOAD)
        try:
            errors = await asyncio.gather(*(self._reload_worker(client, worker_id) for worker_id in self._apps))
        finally:
            slow_notice.cancel()
        versions = " and ".join(sorted({app.version for app in self._apps.values()}))
        if any(errors):
            for error in sorted(set(errors) - {""}):
                self._terminal.say(error, "error: ")
            self._terminal.say(f"still serving version {versions}; fix the error and save again")
            return
        removed = self._names - self._served_names()
        self._names = self._served_names()
        if removed:
            names = ", ".join(sorted(removed))
            self._terminal.say(f"removed {names}; unfinished runs wait until you restore or cancel them")
        self._terminal.say(f"reloaded in {time.monotonic() - started_s:.1f} s: version {versions}")

    async def _reload_worker(self, client: AsyncClusterClient, worker_id: str) -> str:
        """Return the error, or ""."""
        try:
            # Without a grace period, a resident or a long loop shows the edit at once too.
            async with aclosing(client.deployments.reload(worker_id, grace_s=0)) as stages:
                async for progress in stages:
                    if progress.stage == "serving":
                        self._apps[worker_id] = progress.app
                        self._watcher.follow(progress.app)
        except Unreachable as error:
            return f"cannot reload {worker_id}: {error}"
        except CoordinatorError as error:
            return str(error)
        return ""

    def _forget_exited_workers(self) -> None:
        """Leave out the workers that the developer has killed. Nothing starts them again."""
        for worker_id in list(self._apps):
            if self._cluster.process(worker_id).exit_status is not None:
                del self._apps[worker_id]

    def _served_names(self) -> set[str]:
        return {name for app in self._apps.values() for name in app.names}
