"""Run a handler against the journal of a real task, without effects.

The cluster is only read: the task's record, its journal, their blobs, and a graph's thread. `_Recording` answers the
requests that it knows, and every other one stops the replay. Stopping ends the process at once, because a handler
could catch an exception and go on in a way that the real task never did.

An unfinished step that holds recorded calls, such as a graph's run, is entered. effects.py makes that safe.
"""

from __future__ import annotations

import asyncio
import json
import os
import sys
import tempfile
import threading
import traceback
from collections import deque
from dataclasses import replace
from pathlib import Path
from typing import Any, NoReturn, cast

from coordinator.api.v1 import task_pb2
from coordinator.apps.deployments.rehearsal.reads import make_read
from coordinator.client import AsyncClusterClient
from coordinator.common.config.sdk import SandboxSettings
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.console.errors import EXIT_FAILED
from coordinator.common.console.output import echo
from coordinator.common.model.errors import CoordinatorError, InvalidRequest, UnknownTask
from coordinator.features.blobs.transfer import load_value
from coordinator.fleet.tasks.cli.conversation import ReplyPrinter
from coordinator.fleet.tasks.cli.run import Job
from coordinator.fleet.tasks.history import FAILED_OUTCOMES, shorten
from worker_agent.common.protocol import requests
from worker_agent.common.protocol.recorded_inputs import INPUT_BYTES_MAX, RECORDED, decode_inputs, question
from worker_agent.common.protocol.requests import Request
from worker_agent.common.protocol.settings import SdkSettings
from worker_agent.handler.runner import Runner
from worker_agent.rehearsal.effects import EffectGuard
from worker_agent.rehearsal.stored import GRAPH_RUN_PREFIX, Reader, StoredTask
from worker_agent.runtime.locations import app_frames
from worker_agent.runtime.replay.entries.records import CallRecord
from worker_agent.runtime.replay.fatal import Fatal
from worker_agent.runtime.replay.journal import Journal
from worker_agent.runtime.replay.order import Order
from worker_agent.runtime.values.blobs import TaskBlobs
from worker_agent.sdk.app import App

VALUE_CHARS_MAX = 100


async def replay_task(app: App, config: ClusterConfig, job: Job, printer: ReplyPrinter, guard: EffectGuard) -> None:
    """Replay a task's last failed attempt, or else its last one. Raises the handler's exception or CoordinatorError."""
    guard.disconnect()
    locator = job.locator
    cluster = AsyncClusterClient(locator.masters()[0], timeout_s=job.timeout_s, credentials=locator.credentials())
    reader = Reader()
    reader.start()
    try:
        task = await reader.call(cluster.task_router.get(job.replayed_id))
        if task.name not in app.handlers:
            raise UnknownTask(f"{job.app} has no task {task.name!r}; name the app that ran it")
        if not task.attempts:
            raise InvalidRequest(f"task {task.id} has never run; see `clusterctl tasks show {task.id}`")
        attempt = max(task.attempts, key=lambda each: (each.outcome in FAILED_OUTCOMES, each.number))
        stored = StoredTask(task, lambda read: reader.call(make_read(cluster.task_router, task, read, job.timeout_s)))
        recording = _Recording(reader, cluster, stored, attempt)
        await recording.load()
        printer.note(f"replaying attempt {attempt.number} of {task.name}, which ran version {attempt.app_version}")
        if attempt.error:
            printer.note(f"it ended with {attempt.error}")
        if app.startup_hooks:
            printer.note("the startup hooks are not run, because they may have effects")
        guard.enforce(exempt=reader)
        inspector = _CallPrinter(may_enter_steps=guard.covers_libraries)
        config = replace(config, sandbox=SandboxSettings())  # So that it asks for one, and stops.
        runner = Runner(app, SdkSettings.from_config(config, Path(tempfile.mkdtemp())), inspector)
        returned = await runner.run(stored.invocation(attempt.number, patience_s=10), recording)
        printer.finish(json.loads(await load_value(TaskBlobs(recording), returned.result)))
    finally:
        await reader.call(cluster.close())


def stop_replay(reason: str) -> NoReturn:
    """Print the reason and the app's current line, and end the process."""
    # A plain handler waits in a thread of its own.
    threads = {each.ident for each in threading.enumerate() if each.name.startswith("handler")}
    frames = [sys._getframe(), *(frame for ident, frame in sys._current_frames().items() if ident in threads)]
    places = [place for frame in frames for place in app_frames(traceback.extract_stack(frame))[-1:]]
    echo(f"stopped: {reason}", err=True)
    for place in places[:1]:
        echo(f"  {place.filename}:{place.lineno}: {place.line}", err=True)
    os._exit(EXIT_FAILED)


def _show(call: str, value: str) -> None:
    echo(f"  {call}: {shorten(value, VALUE_CHARS_MAX)}", err=True)


class _CallPrinter:
    """The `Inspector` of a replay. It prints each recorded call, and lets no new one run."""

    def __init__(self, *, may_enter_steps: bool) -> None:
        self._may_enter_steps = may_enter_steps

    def watch(self, order: Order, fatal: Fatal) -> None:
        pass

    def add_check(self, check: object) -> None:
        pass

    def on_match(self, record: CallRecord) -> None:
        if record.kind in ("step", "failure", "wake"):
            _show(record.name if record.kind == "wake" else f"{record.kind} {record.name}", record.value)

    def before_step(self, call: CallRecord, journal: Journal) -> None:
        has_calls = any(path.startswith(f"{call.path}/") for path in journal.unmatched)
        if not has_calls and not call.name.startswith(GRAPH_RUN_PREFIX):
            stop_replay(f"step {call.name!r} has no recorded result for these arguments")
        if not self._may_enter_steps:
            stop_replay(f"step {call.name!r} did not finish, and entering it without effects needs Linux with Landlock")
        _show(f"step {call.name}", "did not finish; entering it")


class _Recording:
    """The `Runtime` of a replay."""

    def __init__(
        self, reader: Reader, cluster: AsyncClusterClient, stored: StoredTask, attempt: task_pb2.AttemptInfo
    ) -> None:
        self._reader = reader
        self._state = cluster.state
        self._logs: dict[str, tuple[int, list[str]]] = {}
        self._stored = stored
        self._attempt = attempt
        self._inputs: dict[tuple[Any, ...], deque[Any]] = {}

    async def load(self) -> None:
        """Fetch the journal as the attempt left it."""
        await self._stored.load(self._attempt.number)
        for entry in await self._stored.read_log("lines"):
            if entry.kind == "inputs" and entry.attempt == self._attempt.number:
                self._inputs = decode_inputs(entry.value)

    async def call[R](self, request: Request[R]) -> R:
        return cast(R, await self._serve(request))

    async def _serve(self, request: object) -> object:
        has_failed = self._attempt.outcome in FAILED_OUTCOMES
        match request:
            case requests.Submit(child) if not has_failed and child.idempotency_key in self._stored.child_ids:
                return self._stored.child_ids[child.idempotency_key]
            case requests.ReadLog(key, start, is_fresh=True):
                first, entries = self._logs.get(key) or self._logs.setdefault(
                    key, await self._reader.call(self._log(key))
                )
                return json.dumps([first, first + len(entries), max(first, start), entries[max(0, start - first) :]])
            case requests.Append(logs=logs):
                for key in logs.keys() & self._logs:
                    self._logs[key][1].extend(logs[key])
                return None
            case _ if isinstance(request, RECORDED):
                if answers := self._inputs.get(asked := question(request)):
                    return answers.popleft()
                rule = f"only a failed attempt records its last reads, up to {INPUT_BYTES_MAX >> 10} KiB"
                stop_replay(f"{' '.join(map(str, asked[:2]))} was not recorded; {rule}")
            case requests.ReadThread():
                return await self._stored.read_thread(request)
            case requests.ReadJournal():
                return list(self._stored.entries), ""
            case requests.DropSignals() | requests.ForgetReads() | requests.SettleTokens():
                return None
            case requests.Now() | requests.StartStep():
                return self._attempt.started_unix_ms
            case requests.ReserveTokens(record=None):  # ctx.quota.reserve, around steps that may be recorded.
                return requests.ReserveOutcome("replay")
            case requests.ReserveTokens():
                stop_replay("this model call is not a step of its own, so it was not recorded")
            case requests.TakePending():
                return await self._stored.taken_messages(request, self)
            case requests.OpenBlob() | requests.WriteBlobPart() | requests.FinishBlob():
                return await self._stored.uploads.serve(request)
            case requests.ReadBlobPart():
                try:
                    return await self._stored.read_blob_part(request)
                except CoordinatorError as error:
                    stop_replay(f"cannot fetch a large value: {error}")
            case requests.Wait("running"):  # Another branch has not reached its end yet.
                return await asyncio.Event().wait()
            case requests.Wait(signals=signals):
                stop_replay(f"the end of the wait for {', '.join(signals) or 'a time'} was not recorded")
            case requests.Transact(changes=changes) if changes.is_empty:  # Let a transaction raise its exception.
                return True
            case requests.Commit():
                stop_replay("the handler begins a wait that was not recorded")
            case requests.StartSandbox():
                stop_replay("a program is never recorded, unless it runs in a step")
            case requests.CacheVersion() | requests.CacheInvalidate():
                stop_replay("ctx.cache is never recorded")
        stop_replay(f"{type(request).__name__} was not recorded")

    async def _log(self, key: str) -> tuple[int, list[str]]:
        """Return the first position and the entries of a log, up to where the attempt left it if that is known."""
        pages = [page async for page in self._state.pages(self._stored.task.user, key)]
        first, entries = pages[0].start if pages else 0, [each.decode() for page in pages for each in page.values]
        return first, entries[: max(0, ends[0] - first)] if (ends := self._inputs.get(("end", key))) else entries
