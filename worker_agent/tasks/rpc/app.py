"""The worker's gRPC AppService, with which operators inspect and try its app, and instances fetch releases."""

from __future__ import annotations

import math
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing
from typing import Any, Protocol

from grpc import aio

from coordinator.api.v1 import app_pb2, app_pb2_grpc
from coordinator.api.v1.release_pb2 import Deployment
from coordinator.apps.deployments.environment import format_llm
from coordinator.apps.deployments.storage import ArchiveStorage
from coordinator.common.config.sdk import LlmSettings
from coordinator.common.model.errors import ConfigError, CoordinatorError, InvalidRequest, RefusalReason, Refused
from coordinator.features.blobs.reference import PART_BYTES
from worker_agent.tasks.releases.store import ReleaseStore

Context = aio.ServicerContext[Any, Any]


class ReloadableApp(Protocol):
    """The part of `Executor` that the service uses."""

    @property
    def hash_seed(self) -> int: ...

    @property
    def llm(self) -> LlmSettings | None: ...

    def describe_app(self) -> app_pb2.WorkerApp: ...

    def reload(self, grace_s: float) -> AsyncGenerator[app_pb2.ReloadProgress]: ...

    async def try_release(self, deployment: Deployment) -> app_pb2.TrialResult: ...

    async def check_models(self, models: list[str]) -> str: ...


class AppService(app_pb2_grpc.AppServiceServicer):
    """Implements AppService for one worker. `app` is None if the worker runs no app."""

    def __init__(
        self, app: ReloadableApp | None, worker_id: str, *, store: ReleaseStore, storage: ArchiveStorage
    ) -> None:
        self._store = store
        self._storage = storage
        self._app = app
        self._worker_id = worker_id

    async def GetApp(self, request: app_pb2.GetAppRequest, context: Context) -> app_pb2.WorkerApp:
        """Describe the app."""
        if self._app is None:
            return app_pb2.WorkerApp(worker_id=self._worker_id)
        app = self._app.describe_app()
        app.hash_seed = self._app.hash_seed
        if self._app.llm:
            app.llm = format_llm(self._app.llm)
        return app

    async def ReloadApp(
        self, request: app_pb2.ReloadAppRequest, context: Context
    ) -> AsyncIterator[app_pb2.ReloadProgress]:
        """Reload the app, and stream the progress."""
        if not 0 <= request.grace_s < math.inf:
            raise InvalidRequest(f"invalid grace_s {request.grace_s}; use 0 or more seconds")
        try:
            async with aclosing(self._require_app().reload(request.grace_s)) as stages:
                async for progress in stages:
                    yield progress
        except CoordinatorError as error:
            raise Refused(RefusalReason.PRECONDITION, str(error)) from None

    async def TryRelease(self, request: Deployment, context: Context) -> app_pb2.TrialResult:
        """Test whether a release starts on this worker, and return the result."""
        try:
            return await self._require_app().try_release(request)
        except ConfigError as error:
            raise Refused(RefusalReason.PRECONDITION, str(error)) from None

    async def CheckModels(self, request: app_pb2.CheckModelsRequest, context: Context) -> app_pb2.CheckModelsResponse:
        """Try models as the app would call them."""
        try:
            findings_json = await self._require_app().check_models(list(request.models))
        except ConfigError as error:
            raise Refused(RefusalReason.PRECONDITION, str(error)) from None
        return app_pb2.CheckModelsResponse(findings_json=findings_json)

    async def GetArchive(
        self, request: app_pb2.GetArchiveRequest, context: Context
    ) -> AsyncIterator[app_pb2.ArchivePart]:
        """Stream a release's archive in parts. The masters reveal its hash only to callers who may download it."""
        content = await self._store.read(request.archive_hash)
        if content is None:
            if not request.reads_shard:
                raise Refused(RefusalReason.NOT_FOUND, f"worker {self._worker_id} has no copy of that archive")
            content = await self._storage.read_shard(request.archive_hash)
        for start in range(0, len(content), PART_BYTES):
            yield app_pb2.ArchivePart(data=content[start : start + PART_BYTES])

    def _require_app(self) -> ReloadableApp:
        if self._app is None:
            raise Refused(RefusalReason.PRECONDITION, f"worker {self._worker_id} runs no app; start it with --app")
        return self._app
