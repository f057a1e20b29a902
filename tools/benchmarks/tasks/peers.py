"""The peers of `tools/bench tasks`. Run as `python -m MODULE PEER URL SLOTS`, this module is a peer's worker.

Every peer stores outcomes and acknowledges after the handler returns. Each class lists its other non-default settings.
The libraries are installed on first use, so they are imported by name.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from importlib import import_module
from typing import Any

from redis import Redis

from tools.benchmarks.tasks.sink import record, record_async

PROCESSES = 2


class Peer:
    """The client and the worker of one task queue."""

    pins: tuple[str, ...] = ()
    """The packages that it needs beyond the development environment."""
    server = "redis"
    """Where it keeps its queue."""
    result_keys: str
    task: Any

    def __init__(self, url: str, slots: int) -> None:
        self.url, self.slots = url, slots
        self.workers = PROCESSES
        self.configure()

    def configure(self) -> None:
        """Create the application and its task."""
        raise NotImplementedError

    def work(self) -> None:
        """Run a worker until it is killed."""
        raise NotImplementedError

    async def submit(self, number: int) -> None:
        """Submit one task and wait until it is accepted."""
        raise NotImplementedError

    @asynccontextmanager
    async def connected(self) -> AsyncIterator[None]:
        """Open the client."""
        yield

    async def results(self) -> int:
        """Count the stored results."""
        with Redis.from_url(self.url) as client:
            return len(set(client.scan_iter(self.result_keys, count=10_000)))


class Celery(Peer):
    """The prefork pool for one slot per process, otherwise the thread pool. No gossip, mingle or heartbeat events.

    Prefetch is unlimited, so that the worker never waits for its own acknowledgements.
    """

    result_keys = "celery-task-meta-*"

    def configure(self) -> None:
        self.workers = 1 if self.slots == 1 else PROCESSES
        self.app = import_module("celery").Celery("bench", broker=self.url, backend=self.url)
        self.app.conf.update(task_acks_late=True, worker_prefetch_multiplier=0)
        self.task = self.app.task(name="record")(record)
        # No client waits for results during a measurement, so spare Celery its subscription to each one.
        self.app.backend.on_task_call = self.app.backend.remove_pending_result = lambda *_: None

    def work(self) -> None:
        pool = ["-Pprefork", f"-c{PROCESSES}"] if self.slots == 1 else ["-Pthreads", f"-c{self.slots}"]
        self.app.worker_main(["worker", *pool, "--without-gossip", "--without-mingle", "--without-heartbeat"])

    async def submit(self, number: int) -> None:
        self.task.delay(number)


class Dramatiq(Peer):
    """A thread per slot, and a prefetch of 100 per process."""

    pins = ("dramatiq==2.2.1",)
    result_keys = "[0-9a-f]" * 32

    def configure(self) -> None:
        self.broker = import_module("dramatiq.brokers.redis").RedisBroker(url=self.url)
        results = import_module("dramatiq.results.backends.redis").RedisBackend(url=self.url)
        self.broker.add_middleware(import_module("dramatiq.results").Results(backend=results))
        self.task = import_module("dramatiq").actor(record, broker=self.broker, store_results=True)

    def work(self) -> None:
        self.broker.emit_after("process_boot")
        worker = import_module("dramatiq").Worker(self.broker, worker_threads=self.slots)
        worker.queue_prefetch = 100
        worker.start()
        threading.Event().wait()

    async def submit(self, number: int) -> None:
        self.task.send(number)


class Taskiq(Peer):
    """The Redis Streams broker, which is the one with acknowledgements, on uvloop."""

    pins = ("taskiq==0.13.0", "taskiq-redis==1.2.4")
    result_keys = "result:*"

    def configure(self) -> None:
        library = import_module("taskiq_redis")
        results = library.RedisAsyncResultBackend(self.url, prefix_str="result")
        self.broker = library.RedisStreamBroker(self.url).with_result_backend(results)
        self.task = self.broker.task(task_name="record")(record_async)

    def work(self) -> None:
        receiver = import_module("taskiq.api").run_receiver_task
        import_module("uvloop").run(receiver(self.broker, max_async_tasks=self.slots, run_startup=True))

    async def submit(self, number: int) -> None:
        await self.task.kiq(number)

    @asynccontextmanager
    async def connected(self) -> AsyncIterator[None]:
        await self.broker.startup()
        try:
            yield
        finally:
            await self.broker.shutdown()


class Procrastinate(Peer):
    """Defaults. It keeps each job's final status, but has no store for return values."""

    pins = ("procrastinate==3.12.0",)
    server = "postgres"

    def configure(self) -> None:
        library = import_module("procrastinate")
        self.app = library.App(connector=library.PsycopgConnector(conninfo=self.url))
        self.task = self.app.task(name="record")(record_async)

    def work(self) -> None:
        self.app.run_worker(concurrency=self.slots)

    async def submit(self, number: int) -> None:
        await self.task.defer_async(number=number)

    @asynccontextmanager
    async def connected(self) -> AsyncIterator[None]:
        async with self.app.open_async():
            await self.app.schema_manager.apply_schema_async()
            yield

    async def results(self) -> int:
        query = "SELECT count(*) FROM procrastinate_jobs WHERE status = 'succeeded'"
        return int((await self.app.connector.execute_query_one_async(query))["count"])


PEERS = {peer.__name__.lower(): peer for peer in Peer.__subclasses__()}

if __name__ == "__main__":
    PEERS[sys.argv[1]](sys.argv[2], int(sys.argv[3])).work()
