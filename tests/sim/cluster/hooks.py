"""Attach the simulation to the shipped worker code: its disks, session transport, checks and event log."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest

from coordinator.core.control.shards import moves, reports, split_merge
from coordinator.core.control.slow import controller as slow_workers
from coordinator.core.placement import ring
from tests.sim.cluster.disk import install_disks, intercept, scratch_directory
from tests.sim.cluster.transports import SessionTransport
from worker_agent.cluster.replication.interface import ReplicaRole, ShardView
from worker_agent.cluster.replication.replica import Replica
from worker_agent.cluster.session import driver
from worker_agent.cluster.session.assignments import AssignmentTracker
from worker_agent.cluster.session.machine import WorkerSession
from worker_agent.cluster.shards import host, retained, shard
from worker_agent.cluster.state.routing import Router
from worker_agent.cluster.storage import commit_loop
from worker_agent.cluster.storage.buffer import WriteBuffer
from worker_agent.cluster.storage.interface import LogRecord
from worker_agent.cluster.storage.pools import SerialThread
from worker_agent.cluster.storage.store import ShardStore, StoreSettings

if TYPE_CHECKING:
    from tests.sim.cluster.world import WorkerSide

COPY_DEADLINE_S, HANDOFF_DEADLINE_S = 4.0, 1.5


class _EventLog(logging.Handler):
    """Adds the workers' warnings to the event log. A logged traceback fails the run."""

    def __init__(self, world: WorkerSide) -> None:
        super().__init__(logging.WARNING)
        self._world = world

    def emit(self, record: logging.LogRecord) -> None:
        worker = self._world.current
        self._world.note(f"{worker.id}: {record.getMessage()}")
        if record.exc_info:
            worker.failed({"exception": record.exc_info[1]})


@contextmanager
def simulated_workers(world: WorkerSide) -> Iterator[None]:
    """Let the world's workers run inside the block, and remove their processes and files afterwards."""

    def dial(address: str, credentials: None, **callbacks: Any) -> SessionTransport:
        return SessionTransport(world.current, address, **callbacks)

    with scratch_directory(), pytest.MonkeyPatch.context() as patch:
        install_disks(patch, lambda: world.running.disk if world.running else None)
        _install_checks(patch, world)
        patch.setattr(driver, "MasterStream", dial)
        patch.setattr(SerialThread, "run", _run_in_executor)
        patch.setattr(shard, "Replica", partial(Replica, protections=world.protections))
        patch.setattr(logging.getLogger("worker_agent"), "handlers", [_EventLog(world)])
        patch.setattr(logging.getLogger("worker_agent"), "propagate", False)
        patch.setattr(commit_loop, "FLUSH_AGE_S", 0.5)  # Runs are short, and digests are compared at flushes.
        patch.setattr(host, "StoreSettings", partial(StoreSettings, log_records_kept=world.plan.log_kept))
        patch.setattr(moves, "COPY_DEADLINE_S", COPY_DEADLINE_S)
        patch.setattr(moves, "HANDOFF_DEADLINE_S", HANDOFF_DEADLINE_S)
        patch.setattr(reports, "QUARANTINE_WINDOW_MS", 5_000)
        patch.setattr(slow_workers, "SUSTAINED_S", 0.5)
        patch.setattr(slow_workers, "OUT_S_MIN", 1.0)
        patch.setattr(slow_workers, "OUT_S_MAX", 2.0)
        patch.setattr(split_merge, "SPLITS_MERGES_MAX", 2)
        patch.setattr(ring, "TOKENS_PER_WEIGHT", 32)
        if world.cluster.cluster_plan.is_crowded:
            patch.setattr(host, "CROWDED_SHARDS", 0)
        try:
            yield
        finally:
            for worker in world.workers.values():
                worker.close()


def _install_checks(patch: pytest.MonkeyPatch, world: WorkerSide) -> None:
    checks = world.checks

    def run_step(original: Any, stepped: shard.LocalShard, *arguments: Any) -> None:
        checks.stepped(world.current, stepped)
        original(stepped, *arguments)

    def apply_to_buffer(original: Any, buffer: WriteBuffer, up_to: int) -> Any:
        before = buffer.position.applied
        digest = original(buffer, up_to)
        records = buffer.records_from(before + 1)[: buffer.position.applied - before]
        checks.applied(world.current, buffer.store.shard_id, records)
        return digest

    def apply_to_store(original: Any, store: ShardStore, db: Any, records: Sequence[LogRecord], **options: bool) -> Any:
        checks.applied(world.current, store.shard_id, records)
        return original(store, db, records, **options)

    def find_store(original: Any, path: Path, view: ShardView, *arguments: Any, **options: bool) -> Any:
        found = original(path, view, *arguments, **options)
        if found is not None and found.is_new and view.parents and view.role is not ReplicaRole.JOINING:
            checks.made(world.current, found.store)
        return found

    def validate(original: Any, machine: WorkerSession | AssignmentTracker) -> Any:
        result = original(machine)
        machine.validate()
        return result

    def count(name: str, original: Any, *arguments: Any) -> Any:
        result = original(*arguments)
        checks.counts[name] += result is not None
        return result

    hook = partial(intercept, patch)
    hook(shard.LocalShard, "_run_step", run_step)
    hook(WriteBuffer, "apply", apply_to_buffer)
    hook(ShardStore, "_apply_records", apply_to_store)
    hook(shard, "find_store", find_store)
    hook(WorkerSession, "_step", validate)
    hook(AssignmentTracker, "on_persisted", validate)
    hook(Router, "_wait", partial(count, "held"))
    hook(retained.RetainedCopies, "_take", partial(count, "copies deleted"))


def _run_in_executor(thread: Any, *call: Any, on_done: Any = None) -> asyncio.Future[Any]:
    future = asyncio.get_running_loop().run_in_executor(thread, *call)
    if on_done:
        future.add_done_callback(on_done)
    return future
