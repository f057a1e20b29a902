"""The worker's gRPC AppService, with which operators inspect and reload its app."""

from __future__ import annotations

import math
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing
from typing import Any, Protocol

from grpc import aio

from coordinator.api.v1 import app_pb2, app_pb2_grpc
from coordinator.common.model.errors import InvalidRequest, RefusalReason, Refused

Context = aio.ServicerContext[Any, Any]


class ReloadableApp(Protocol):
    """The part of `Executor` that the service uses."""

    @property
    def hash_seed(self) -> int: ...

    def describe_app(self) -> app_pb2.WorkerApp: ...

    def reload(self, grace_s: float) -> AsyncGenerator[app_pb2.ReloadProgress, None]: ...


class AppService(app_pb2_grpc.AppServiceServicer):
    """Serves one worker's app, which is None if it runs none."""

    def __init__(self, app: ReloadableApp | None, worker_id: str) -> None:
        self._app = app
        self._worker_id = worker_id

    async def GetApp(self, request: app_pb2.GetAppRequest, context: Context) -> app_pb2.WorkerApp:
        """Describe the app."""
        if self._app is None:
            return app_pb2.WorkerApp(worker_id=self._worker_id)
        app = self._app.describe_app()
        app.hash_seed = self._app.hash_seed
        return app

    async def ReloadApp(
        self, request: app_pb2.ReloadAppRequest, context: Context
    ) -> AsyncIterator[app_pb2.ReloadProgress]:
        """Reload the app, and stream the progress."""
        if not 0 <= request.grace_s < math.inf:
            raise InvalidRequest(f"invalid grace_s {request.grace_s}; use 0 or more seconds")
        if self._app is None:
            raise Refused(RefusalReason.PRECONDITION, f"worker {self._worker_id} runs no app; start it with --app")
        async with aclosing(self._app.reload(request.grace_s)) as stages:
            async for progress in stages:
                yield progress
