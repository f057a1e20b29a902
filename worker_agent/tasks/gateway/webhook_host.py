"""Run the app's webhook code for a gateway, in a handler process that has no tasks."""

from __future__ import annotations

from collections.abc import Callable

from coordinator.common.model.errors import ConfigError, Unreachable
from worker_agent.common.protocol.channel import ChannelClosed
from worker_agent.common.protocol.requests import Request
from worker_agent.tasks.executor.executor import Executor


class ExecutorWebhooks:
    """Implements `WebhookHost`. `on_change` is called when the executor has loaded a version of the app."""

    def __init__(self, executor: Executor, *, on_change: Callable[[], None]) -> None:
        self._executor = executor
        self.paths = executor.start_webhooks(on_change)

    @property
    def has_app(self) -> bool:
        return self._executor.has_app

    async def call[R](self, command: Request[R]) -> R:
        try:
            process = await self._executor.pick_webhook_process()
            return await process.request(command)
        except ChannelClosed, ConfigError:
            raise Unreachable("the app's webhook process is not running; try again") from None
