"""Choose how each handler process starts.

A version of the app uses the first of these that works:

1. The fork server of an earlier version, if the variables, the settings and the libraries are the same.
2. A new server with the model clients and the libraries that the app begins with.
3. A new server with only the model clients.
4. A new interpreter for each process. Outside Linux, this is the only way.

Invariant: a server runs only while a version in use has chosen it, or one of its processes runs.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Collection, Mapping
from dataclasses import dataclass

from coordinator.common.runtime.sources import RELEASE_VARIABLE
from worker_agent.base.process.child import RunProcess, has_pidfds
from worker_agent.base.process.confinement.plan import Confinement
from worker_agent.base.process.priority import HANDLER_NICE
from worker_agent.base.process.watchdog import Watchdog
from worker_agent.common.protocol.forking import HANDLER_MODULE, Fork
from worker_agent.tasks.executor.environment import AppEnvironment
from worker_agent.tasks.executor.forking.launch import Handler, Launch
from worker_agent.tasks.executor.forking.server import ForkServer, NotForked

_log = logging.getLogger(__name__)


@dataclass
class _Version:
    """How the processes of one `AppEnvironment` start."""

    launch: Launch
    server: ForkServer | None
    may_start_server: bool
    imports_app_libraries: bool = True


class ProcessStarter:
    """Starts the handler processes of one instance, and owns their fork servers."""

    def __init__(self, app: str, confinement: Confinement, watchdog: Watchdog, *, is_instance: bool = False) -> None:
        self._app = app
        self._confinement = confinement
        self._watchdog = watchdog
        self._session_nice = HANDLER_NICE if is_instance else 0
        """Of the servers. The imports of an instance must not outrank the handlers of the machine's other ones."""
        self._versions: dict[str, _Version] = {}
        """The start parameters and fork server of each app version in use, by `AppEnvironment.id`, oldest first."""
        self._servers: set[ForkServer] = set()

    async def start(self, handler: Handler, environment: AppEnvironment, variables: Mapping[str, str]) -> RunProcess:
        """Start a process with further variables. Raises OSError, also if the handler is retired meanwhile."""
        is_new = environment.id not in self._versions
        if is_new:
            self._versions[environment.id] = self._new_version(environment)
        version = self._versions[environment.id]
        request = Fork(handler.id, dict(variables), is_new_version=is_new)
        if environment.release_root:
            request.variables[RELEASE_VARIABLE] = environment.release_root

        while version.server or version.may_start_server:
            server = version.server or self._start_server(version, environment.release_root)
            is_fresh = not server.prepared.is_set()
            try:
                if is_fresh:
                    await _wait_until_prepared(server, handler)
                else:
                    await server.renew_confinement()
                return await server.fork(handler, request)
            except NotForked as error:
                if version.server is server:  # Otherwise another start has already dealt with it.
                    self._give_up_server(version, str(error), is_fresh=is_fresh)
            except InterruptedError:
                if version.server is server:  # Its import may hang, so the next process must not wait for it.
                    version.server = None
                    self._release_unused()
                raise
        return await version.launch.execute(HANDLER_MODULE, handler, request.variables)

    def keep_only(self, environment_ids: Collection[str]) -> None:
        """Forget the app versions not in `environment_ids`, and release the fork servers that only they use."""
        self._versions = {key: version for key, version in self._versions.items() if key in environment_ids}
        self._release_unused()

    def measure_saved_bytes(self) -> int:
        """Return what to subtract from the processes' resident sizes, so that each server's pages count once."""
        return sum(server.measure_saved_bytes() for server in self._servers)

    async def close(self) -> None:
        """Stop the servers. Call this after the processes have ended."""
        self.keep_only(())
        await asyncio.gather(*(server.ended for server in self._servers))

    def _new_version(self, environment: AppEnvironment) -> _Version:
        launch = Launch(
            app=self._app,
            directory=environment.directory,
            variables={name: value for name, value in environment.variables.items() if name != RELEASE_VARIABLE},
            sdk=environment.sdk,
            confinement=self._confinement,
        )
        servers = [version.server for version in reversed(self._versions.values()) if version.server]
        # One that is still importing may hang in a library that the new version no longer uses.
        fitting = (server for server in servers if server.launch == launch and server.prepared.is_set())
        # A trial has one process and needs no model clients, so a server of its own would only slow it down.
        may_start_server = has_pidfds() and not environment.is_trial
        return _Version(launch, next(fitting, None), may_start_server)

    def _start_server(self, version: _Version, release_root: str) -> ForkServer:
        server = ForkServer(
            version.launch,
            self._watchdog,
            release_root=release_root,
            imports_app_libraries=version.imports_app_libraries,
            session_nice=self._session_nice,
        )
        version.server = server
        self._servers.add(server)
        server.ended.add_done_callback(lambda _: self._servers.discard(server))
        return server

    def _give_up_server(self, version: _Version, reason: str, *, is_fresh: bool) -> None:
        if not is_fresh:
            _log.info("importing the libraries again: %s", reason)
        elif version.imports_app_libraries:
            _log.info("each handler process imports the app's libraries itself: %s", reason)
            version.imports_app_libraries = False
        else:
            _log.info("handler processes are not forked, so they start more slowly: %s", reason)
            version.may_start_server = False
        version.server = None
        self._release_unused()

    def _release_unused(self) -> None:
        for server in self._servers.difference(version.server for version in self._versions.values()):
            server.release()


async def _wait_until_prepared(server: ForkServer, handler: Handler) -> None:
    waits = [asyncio.create_task(event.wait()) for event in (server.prepared, handler.retired)]
    try:
        await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for wait in waits:
            wait.cancel()
    if handler.retired.is_set():
        raise InterruptedError("it was stopped while its libraries were being imported")
