"""Consume each source whose system key is in a shard that this worker is primary of."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from importlib import import_module

from coordinator.common.config.sections.tasks import SourceSettings
from coordinator.common.metrics.samples import clean_note
from coordinator.common.model import key_hash
from coordinator.common.model.errors import BackendUnavailable, CoordinatorError, NotPrimary
from coordinator.common.model.extras import install_advice
from coordinator.common.model.keys import SYSTEM_PREFIX
from coordinator.common.runtime.background import BackgroundTasks
from coordinator.common.runtime.backoff import Backoff
from coordinator.common.runtime.grpc.errors import log_internal_error
from coordinator.common.runtime.threads import in_thread
from coordinator.fleet.tasks.router import TaskRouter
from worker_agent.cluster.state.interface import ShardHost
from worker_agent.tasks.sources.broker import TIMEOUT_S, Broker
from worker_agent.tasks.state.embedded import locate_primary

RETRY_S = 0.05
RETRY_S_MAX = 1.0

_log = logging.getLogger(__name__)


def source_key(name: str) -> str:
    """Return the system key whose shard's primary consumes a source. Nothing is stored under it."""
    return f"{SYSTEM_PREFIX}sources/{name}"


class Sources:
    """The sources of one worker."""

    def __init__(self, sources: Sequence[SourceSettings], shards: ShardHost, router: TaskRouter) -> None:
        self._sources = sources
        self._shards = shards
        self._router = router
        self._problems: dict[str, str] = {}

    @property
    def problems(self) -> list[str]:
        """Why the sources that are consumed here make no progress."""
        return [f"source {name}: {problem}" for name, problem in self._problems.items() if problem]

    async def run(self) -> None:
        """Follow the shards until cancelled."""
        tasks = BackgroundTasks()
        running: dict[str, asyncio.Task[None]] = {}
        try:
            while self._sources:
                for source in self._sources:
                    try:
                        locate_primary(self._shards, key_hash(source_key(source.name)))
                    except NotPrimary:
                        if source.name in running:
                            running.pop(source.name).cancel()
                            self._problems.pop(source.name, None)
                    else:
                        if source.name not in running:
                            running[source.name] = tasks.spawn(self._keep_connected(source))
                await self._shards.changed()
        finally:
            await tasks.close()

    async def _keep_connected(self, source: SourceSettings) -> None:
        backoff = Backoff(RETRY_S, RETRY_S_MAX)
        while True:
            try:
                await self._wait_out_hold()
                await self._confirm_owner(source)
                broker = await in_thread(_make_broker, source)
                try:
                    await broker.open()
                    await self._consume(source, broker, backoff)
                finally:
                    await broker.close()
            except NotPrimary:
                self._problems.pop(source.name, None)  # The shard's own state explains it.
            except CoordinatorError as error:
                self._report(source, str(error))
            except Exception as error:
                self._report(source, str(log_internal_error(error, f"source {source.name}")))
            await asyncio.sleep(backoff.next_s())

    async def _wait_out_hold(self) -> None:
        """Return once the cluster is not on hold. A restored copy would take its original's messages."""
        catalog = self._router.catalog
        await catalog.get()
        while catalog.current.is_on_hold:
            await catalog.wait_for_change(catalog.current)

    async def _consume(self, source: SourceSettings, broker: Broker, backoff: Backoff) -> None:
        from worker_agent.tasks.sources.consumer import Consumer  # `_make_broker` has loaded it.

        consumer = Consumer(source, self._router)
        while True:
            window = await broker.window()
            if not window:
                self._report(source, "")
                continue
            await self._confirm_owner(source)
            settled = await consumer.submit(window)
            if settled:
                await broker.settle(settled)
                backoff.reset()
            self._report(source, f"messages are waiting: {consumer.delay}" if consumer.delay else "")
            if not settled:
                await asyncio.sleep(backoff.next_s())

    async def _confirm_owner(self, source: SourceSettings) -> None:
        """Raise NotPrimary unless still the primary. A cut-off worker must stop, as RabbitMQ admits one consumer."""
        shard = locate_primary(self._shards, key_hash(source_key(source.name)))
        if not shard.may_read():
            try:
                await asyncio.wait_for(shard.barrier(), TIMEOUT_S)
            except TimeoutError:
                raise NotPrimary(f"shard {shard.shard_id} cannot confirm its primary") from None

    def _report(self, source: SourceSettings, problem: str) -> None:
        """Note a source's problem, or "" for none. Only the start and the end of a problem are logged."""
        problem = clean_note(problem)
        earlier = self._problems.get(source.name)  # None before the first report.
        if problem and not earlier:
            _log.warning("source %s: %s", source.name, problem)
        elif not problem and earlier != "":
            _log.info("consuming source %s", source.name)
        self._problems[source.name] = problem


def _make_broker(source: SourceSettings) -> Broker:
    """Return an unopened client. Importing the optional libraries is slow. Raises BackendUnavailable."""
    if not source.url:
        raise BackendUnavailable(f"it has no URL; set tasks.sources.{source.name}.url on every worker")
    kind = "redis" if source.url.startswith("redis") else "rabbitmq"
    try:
        import_module("worker_agent.tasks.sources.consumer")
        module = import_module(f"worker_agent.tasks.sources.{kind}")
    except ImportError as error:
        raise BackendUnavailable(f"{error}; {install_advice(kind)}, and likewise on every other worker") from None
    broker: Broker = module.Client(source.url, source.queue or source.name)
    return broker
