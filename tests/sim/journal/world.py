"""One task on the shipped dispatcher, executor stream, attempt, SDK runner, state core and collector.

Only the network, the record store, the shard's log and the handler's process boundary are simulated.
"""

from __future__ import annotations

import asyncio
import json
import logging
import math
import random
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple, TypeVar, cast
from unittest import mock

from worker_agent.tasks.dispatcher.driver import Dispatcher
from worker_agent.tasks.executor.full_users import FullUsers
from worker_agent.tasks.journal.collector import NO_RECORD, Collector
from worker_agent.tasks.journal.layout import DONE, HEAD, OPEN, ROWS, STEPS
from worker_agent.tasks.journal.store import Journals

from coordinator.api.v1 import catalog_pb2, task_pb2
from coordinator.api.v1.journal_pb2 import JournalBatch, JournalHead
from coordinator.api.v1.state_pb2 import ScanRequest, WriteRequest
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model.errors import CoordinatorError, NotPrimary, TaskFinished, TaskNotFound, Unreachable
from coordinator.common.model.keys import JOURNAL_PREFIX
from coordinator.common.rpc.retry import may_retry
from coordinator.features.tasks.model import FINAL_STATES
from coordinator.features.tasks.waits import new_signal
from tests.sim.journal.network import LATENCY_S, AttachCall, Network, Process
from tests.support.drivers.dispatcher import PARTITION, POOL, hello, submission
from tests.support.fakes.grants import make_grants
from tests.support.fakes.state import FakeHost, FakeShard, LocalState, Rows
from worker_agent import App, Context
from worker_agent.sdk.errors import Suspended
from worker_agent.sdk.resources import SdkSettings
from worker_agent.sdk.runner import Runner
from worker_agent.sdk.runtime import Changes, Invocation, StartStep
from worker_agent.tasks.dispatcher import holders, records
from worker_agent.tasks.executor.attempt import Attempt, Services
from worker_agent.tasks.executor.commands import AnnounceMessage
from worker_agent.tasks.executor.stream import DispatcherStream
from worker_agent.tasks.owner.lifecycle import CANCELLED, FAILED, SUCCEEDED
from worker_agent.tasks.rpc import queries
from worker_agent.telemetry.recorded import RecordedMetrics

T = TypeVar("T")
USER = "ann"
CATALOG = catalog_pb2.Catalog(tasks={"work": catalog_pb2.TaskDefinition(name="work", pool=POOL)})
SDK_SETTINGS = SdkSettings.from_config(ClusterConfig(), Path())
OUTPUT = ["start", "in plan", "in send", "end"]
LONG_S = 20.0
"""Longer than a lease with its margin, and a retry."""
COLLECT_S = 10.0
DELAYS_S = {"on time": 0, "lost": math.inf, "late": 4.0, "very late": LONG_S}
PROCESS_EVENTS = (
    "kill executor",
    "crash executor",
    "reject executor",
    "freeze executor",
    "kill dispatcher",
    "crash executor and dispatcher",
    "freeze dispatcher",
    "move",
    "cancel",
)
"""A killed machine is silent. A crashed process refuses connections. So does a rejected one, which keeps running and
reaches everything but its dispatcher."""
RESTORE_EVENTS = ("rewind", "forget replay", "lose record")
"""A backup can hold an earlier state of a task's record than of its journal."""


@dataclass(frozen=True)
class Scenario:
    """The task."""

    has_steps: bool = True
    fails_once: bool = False
    attempts_max: int = 3
    is_keyed: bool = False
    is_replayed: bool = False
    """An operator replays its first dead letter."""
    wait_s: float = 0
    """If set, one branch sleeps this long and another waits for a signal, which is sent after twice that time."""
    first_event: str = ""
    """Happens after the first step."""


class Fault(NamedTuple):
    """What happens to the message with a given number, and what else happens as it is sent."""

    message: int
    fate: str = "on time"
    event: str = ""


class Store:
    """A connection to the records. Its commits cross the network, and the latest connection fences the others."""

    def __init__(self, world: World, rows: dict[str, bytes]) -> None:
        self._world = world
        self._rows = rows

    async def stored_fence(self) -> int:
        return 0

    async def lineage(self) -> str:
        return "0"

    async def open(self, fence: int) -> None:
        self._world.writers[id(self._rows)] = self

    async def confirm(self) -> None:
        if self._world.writers.get(id(self._rows)) is not self:
            raise NotPrimary("fenced")

    async def commit(self, rows: Mapping[str, bytes | None]) -> None:
        label = "record" if any(key.startswith((records.OPEN, records.DONE)) for key in rows) else ""

        async def apply() -> None:
            await self.confirm()
            if label:
                self._world.snapshots.append(dict(self._rows))
            for key, value in rows.items():
                if value is None:
                    self._rows.pop(key, None)
                else:
                    self._rows[key] = value

        await (self._world.network.call(self._world.storage, label, apply) if label else apply())

    async def read(self, keys: Sequence[str]) -> list[bytes | None]:
        await self.confirm()
        return [self._rows.get(key) for key in keys]

    async def scan(self, prefix: str, after: str, limit: int) -> list[tuple[str, bytes]]:
        return sorted(row for row in self._rows.items() if row[0].startswith(prefix) and row[0] > after)[:limit]


class World(logging.Handler):
    """One run. `play` raises AssertionError if a guarantee does not hold."""

    SLOTS = 1

    def __init__(self, scenario: Scenario, faults: Iterable[Fault] = ()) -> None:
        super().__init__(logging.ERROR)
        self.scenario = scenario
        self.messages: list[str] = []
        """The label of every message that could have had a fault."""
        self.events: list[str] = []
        self.outcome: task_pb2.Task | None = None
        self.network = Network(self._on_message)
        self.storage = Process(self.network, "storage")
        self.records: dict[str, bytes] = {}
        self.snapshots: list[dict[str, bytes]] = []
        self.writers: dict[int, Store] = {}
        self._faults = {fault.message: fault for fault in faults}
        self._clock = self.network.clock
        self._config = ClusterConfig(name="sim")
        self._shard = FakeShard(Rows())
        self._state = LocalState(FakeHost(self._shard))
        self._task = submission(
            priority="P2", user=USER, attempts_max=scenario.attempts_max, idempotency_key="k" * scenario.is_keyed
        )
        self._submissions, self._catalog = [self._task], CATALOG
        self._dispatcher: Dispatcher | None = None
        self._executors: list[Process] = []
        self._calls: dict[Process, AttachCall] = {}
        self._quiet_at_s = 0.0
        self._runs = self._requests = 0
        self._is_submitted = self._has_failed = self._is_replayed = self._is_expiring = False
        self._position = task_pb2.TaskOutput()
        self._output: dict[int, str] = {}
        self._app = App()
        self._app.task(name="work")(self._handler())

    def play(self) -> None:
        """Run the task to its end, check it, and let its record and journal expire."""
        seeded = random.Random(1)
        logging.getLogger("worker_agent").addHandler(self)
        with (
            mock.patch.object(holders, "connect", self._connect),
            mock.patch.multiple(random, Random=lambda: seeded, uniform=seeded.uniform),
        ):
            try:
                self._start_dispatcher()
                self._start_executor()
                self.storage.spawn(self._collect)
                self._request(lambda: self._ask("", lambda each: each.submit(self._submissions, self._catalog)))
                if self.scenario.wait_s:
                    self.storage.spawn(self._keep_signalling)
                self._run_until(self._has_ended, "the task did not end")
                self._check()
                self._expire()
            finally:
                logging.getLogger("worker_agent").removeHandler(self)
                self._faults.clear()
                self.network.close()

    def emit(self, record: logging.LogRecord) -> None:
        if record.exc_info:  # An internal error that was caught.
            self.network.errors.append(self.format(record))

    # The task

    def _handler(self) -> Callable[..., Awaitable[object]]:
        async def work(ctx: Context) -> int:
            run = self._runs = self._runs + 1

            async def effect(name: str) -> str:
                if name in self._recorded_steps():
                    self.network.errors.append(f"the recorded step {name} ran again")
                await ctx.emit(f"in {name}")
                await asyncio.sleep(0.1)
                return name

            count = await ctx.state.get("count", 0)
            if self.scenario.has_steps:
                await ctx.emit("start")
                assert await ctx.step("plan", effect, "plan") == "plan"
            if self.scenario.first_event and run == 1:
                self.network.after(0, partial(self._happen, self.scenario.first_event))
            if self.scenario.wait_s:
                await asyncio.gather(self._nap(ctx), self._await_signal(ctx))
            if self.scenario.fails_once and not self._has_failed:
                self._has_failed = True
                raise ConnectionError("try again")
            if self.scenario.has_steps:
                assert await ctx.step("send", effect, "send") == "send"
                await ctx.emit("end")
            await ctx.state.put("count", count + 1)
            await ctx.state.put("run", run)
            return run

        return work

    async def _nap(self, ctx: Context) -> None:
        await ctx.state.put("naps", await ctx.state.get("naps", 0) + 1)
        started = await ctx.now("started")
        await ctx.sleep(self.scenario.wait_s)
        if (await ctx.now("ended") - started).total_seconds() < self.scenario.wait_s:
            self.network.errors.append("the sleep was shortened")

    async def _await_signal(self, ctx: Context) -> None:
        values = [await ctx.wait_for("go")]
        await ctx.state.put("signals", await ctx.state.get("signals", 0) + 1)
        values.append(await ctx.wait_for("go", timeout_s=1))
        if values != [7, None]:
            self.network.errors.append(f"the signal was lost or taken twice: {values}")

    async def _signal(self, dispatcher: Dispatcher) -> None:
        with suppress(TaskFinished, TaskNotFound):
            await dispatcher.signal(self._task.id, new_signal("go", 7, "key"))

    async def _keep_signalling(self) -> None:
        """Send the same signal twice."""
        await asyncio.sleep(2 * self.scenario.wait_s)
        for _ in range(2):
            self._request(partial(self._ask, "signal", self._signal))
            await asyncio.sleep(0.5)

    def _rows(self, prefix: str) -> list[bytes]:
        return [item.value for item in self._shard.rows.scan(USER, "", prefix, 1000)]

    def _recorded_steps(self) -> list[str]:
        rows = [item.value for item in self._shard.rows.scan(USER, "", ROWS, 1000) if f"/{STEPS}/" in item.key]
        return [entry.name for row in rows for entry in JournalBatch.FromString(row).entries if entry.kind == "step"]

    def _record(self) -> task_pb2.Task | None:
        row = self.records.get(records.OPEN + self._task.id) or self.records.get(records.DONE + self._task.id)
        return task_pb2.Task.FromString(row) if row else None

    # Checks

    def _run_until(self, is_done: Callable[[], bool], problem: str) -> None:
        for _ in range(400):
            self.network.run(1)
            assert not self.network.errors, self.network.errors
            for key in ("count", "naps", "signals"):
                assert self._rows(key) in ([], [b"1"]), "the state changes were applied twice"
            if self._clock.monotonic() > self._quiet_at_s and not self._requests and is_done():
                return
        raise AssertionError(f"{problem}: {self._record()}")

    def _has_ended(self) -> bool:
        if (task := self._record()) is None:
            return "lose record" in self.events and not self._rows(OPEN)
        if task.state == FAILED and self.scenario.is_replayed and not self._is_replayed:
            self._is_replayed = True
            self._request(partial(self._ask, "replay", lambda each: each.resolve_dead([task.id], drop=False)))
            return False
        return task.state in FINAL_STATES and self._position.index >= task.outputs

    def _check(self) -> None:
        task = self.outcome = self._record()
        head = JournalHead.FromString(b"".join(self._rows(HEAD)))
        assert self._rows("count") == [b"1"] * (head.state == SUCCEEDED), "the state and the journal disagree"
        steps = [name for name in self._recorded_steps() if name not in ("started", "ended")]
        assert steps == ["plan", "send"][: len(steps)]
        if head.state == SUCCEEDED and self.scenario.wait_s:
            assert self._rows("naps") == self._rows("signals") == [b"1"], "a commit point was lost"
        if task is None:  # A restore can lose a task that has no journal yet, or one that has ended.
            return
        assert (task.state == SUCCEEDED) == (head.state == SUCCEEDED), "the record and the journal disagree"
        output, expected = list(self._output.values()), OUTPUT * self.scenario.has_steps
        assert output == (expected if task.state == SUCCEEDED else expected[: len(output)])
        if task.state == SUCCEEDED:
            assert [task.result.encode()] == self._rows("run") == [head.result.encode()]
        elif task.state == CANCELLED:
            assert any("cancel" in event for event in self.events)
        else:
            assert task.state == FAILED
            assert task.failures >= task.attempts_max or set(self.events) & set(RESTORE_EVENTS)

    def _expire(self) -> None:
        count, self._is_expiring = self._rows("count"), True
        for executor in self._executors:
            executor.freeze(math.inf)

        def is_collected() -> bool:
            return not self._record() and not self._rows(JOURNAL_PREFIX)

        def has_ended_since(time_ms: int) -> bool:
            keys = self._shard.rows.keys(USER, 1000, DONE)
            return any(int(key.removeprefix(DONE).split("/")[0]) >= time_ms for key in keys)

        # A taken message whose record was lost is settled late, and its journal's time to live starts only then.
        for _ in range(2):
            self._clock.step_wall(self._config.tasks.dead_letter_ttl_s + self._config.tasks.result_ttl_s)
            now_ms = self._clock.wall_ms()
            self._run_until(lambda: is_collected() or has_ended_since(now_ms), "it was not collected")  # noqa: B023
            if is_collected():
                break
        assert is_collected()
        assert self._rows("count") == count

    # Faults

    def _on_message(self, label: str) -> float:
        fault = self._faults.get(len(self.messages))
        self.messages.append(label)
        if fault is None:
            return 0
        if fault.event:
            self._happen(fault.event)
        if (delay_s := DELAYS_S[fault.fate]) < math.inf:
            self._stay_for(delay_s)
        return delay_s

    def _stay_for(self, seconds: float) -> None:
        self._quiet_at_s = max(self._quiet_at_s, self._clock.monotonic() + seconds + 1)

    def _happen(self, event: str) -> None:
        if not self._is_submitted or (self._is_expiring and "dispatcher" not in event):
            return
        self.events.append(event)
        pause_s = LONG_S if "freeze" in event else math.inf
        self._stay_for(LONG_S if "freeze" in event else 1)
        if "executor" in event:
            executor = self._executors[-1]
            executor.is_refusing = event.startswith(("crash", "reject"))
            if executor.is_refusing and executor in self._calls:
                self._calls[executor].reset()
            if event.startswith("reject"):
                self._stay_for(LONG_S)
            else:
                executor.freeze(pause_s)
            self._start_executor()
        if "dispatcher" in event:
            self._dispatcher_process.freeze(pause_s)
        if event in RESTORE_EVENTS:
            stored = [each for each in self.snapshots if records.OPEN + self._task.id in each] or [dict(self.records)]
            earlier = {} if event == "lose record" else stored[0]
            if event == "forget replay":
                earlier = next((each for each in self.snapshots if records.DEAD + self._task.id in each), earlier)
            self.records.clear()
            self.records.update(earlier)
            self.snapshots.clear()
            self.writers.pop(id(self.records), None)
        if "dispatcher" in event or event == "move":
            self._start_dispatcher()
        if "cancel" in event:
            self._request(partial(self._ask, "", self._cancel))

    async def _cancel(self, dispatcher: Dispatcher) -> None:
        if self._record():
            await dispatcher.cancel(self._task.id)

    # Processes

    def _request(self, call: Callable[[], Awaitable[object]]) -> None:
        async def repeat() -> None:
            while True:
                with suppress(CoordinatorError):
                    await call()
                    break
                await asyncio.sleep(0.01)
            self._requests -= 1
            self._is_submitted = True

        self._requests += 1
        self.storage.spawn(repeat)

    async def _ask(self, label: str, work: Callable[[Dispatcher], Awaitable[T]]) -> T:
        if (dispatcher := self._dispatcher) is None:
            raise Unreachable("no dispatcher")
        return await self.network.call(self._dispatcher_process, label, partial(work, dispatcher))

    async def _connect(self, address: str) -> str:
        await asyncio.sleep(LATENCY_S)
        if any(each.is_refusing for each in self._executors if each.id == address):
            raise ConnectionRefusedError(address)
        return address

    def _journals(self, role: str) -> Journals:
        async def send(request: Any) -> Any:
            return await self.network.call(self.storage, _label(role, request), partial(self._state.send, request))

        return Journals(send, self._clock)

    def _start_dispatcher(self) -> None:
        process = self._dispatcher_process = Process(self.network, "dispatcher")
        self._dispatcher = None

        async def run() -> None:
            while self._dispatcher_process is process:
                home, journals = Store(self, self.records), self._journals("dispatcher")
                dispatcher = Dispatcher(
                    PARTITION,
                    1,
                    self._config,
                    home,
                    cast(Any, self),
                    journals,
                    self._clock,
                    make_grants(self._clock),
                )
                with suppress(CoordinatorError):
                    await dispatcher.ready()
                    if self._dispatcher_process is process:
                        self._dispatcher = dispatcher
                        following = asyncio.create_task(self._follow(dispatcher))
                        await dispatcher._tasks.wait()
                        following.cancel()
                await asyncio.sleep(0.1)

        process.spawn(run)

    async def _follow(self, dispatcher: Dispatcher) -> None:
        """Read the output as a client does, which resumes after each failure."""
        while not self._is_expiring:
            with suppress(CoordinatorError):
                async for response in queries.stream_task(dispatcher, self._task.id, self._position):
                    if self._dispatcher is not dispatcher:
                        return
                    for output in response.output:
                        assert output.index > self._position.index
                        self._position = output
                        for index in output.retracted:
                            del self._output[index]
                        if output.value:
                            self._output[output.index] = json.loads(output.value)
            await asyncio.sleep(1)

    def _start_executor(self) -> None:
        self._executors.append(process := Process(self.network, f"w{len(self._executors)}"))
        first, runner = hello(process.id, self.SLOTS), Runner(self._app, SDK_SETTINGS)

        first.hello.address = process.id

        async def connect(*_: object) -> object:
            if self._dispatcher is None or process.is_refusing:
                raise Unreachable("no dispatcher")
            call = self._calls[process] = AttachCall(self.network, self._dispatcher_process, self._dispatcher)
            return SimpleNamespace(dispatch=SimpleNamespace(Attach=lambda: call), streams=0, address="dispatcher")

        async def until_moved(partition: str, address: str, pause: Callable[[], Awaitable[None]]) -> None:
            host = self._dispatcher_process
            while host is self._dispatcher_process:
                await pause()

        async def pick(pool: str) -> object:
            return SimpleNamespace(
                is_disconnected=False, app_version="", run=partial(_run_handler, runner), call=interrupt
            )

        def interrupt(command: AnnounceMessage) -> asyncio.Future[None]:
            runner.interrupt(**vars(command))
            return asyncio.Future()

        router: Any = SimpleNamespace(connect=connect, until_moved=until_moved, on_behalf_of=lambda _: self)

        async def allocate(*_: object) -> str:
            return ""

        async def run() -> None:
            services = Services(
                supervisor=cast(Any, SimpleNamespace(pick=pick)),
                journals=self._journals("executor"),
                router=router,
                cache=cast(Any, None),
                settings=self._config.tasks,
                quotas=cast(Any, SimpleNamespace(allocate=allocate, spare_slots=None, overdrawn={})),
                pause_pool=lambda *_: None,
                full_users=FullUsers(),
                sandboxes=cast(Any, None),
                recorded=RecordedMetrics(0),
            )
            DispatcherStream(first.hello, lambda: first.status, services, self._clock, self._config.tasks.lease_s)

        process.spawn(run)

    async def take_pending(self, task_id: str, request: task_pb2.TakePendingRequest) -> list[task_pb2.PendingTask]:
        while True:
            try:
                return await self._ask("take", lambda each: each.take_pending(task_id, request))
            except CoordinatorError as error:
                if not may_retry(error):
                    raise
            await asyncio.sleep(0.2)

    async def _collect(self) -> None:
        journals = self._journals("collector")
        collector = Collector(lambda: [self._shard], self._state.core, journals, self, self._config.tasks)
        await asyncio.sleep(0.15)  # The first pass meets the running task.
        while True:
            await collector.collect()
            await asyncio.sleep(COLLECT_S)

    async def states(self, task_ids: Iterable[str]) -> Mapping[str, task_pb2.TaskState.ValueType]:
        ids = list(task_ids)
        with suppress(CoordinatorError):
            return dict.fromkeys(ids, NO_RECORD) | await self._ask(
                "states", lambda each: queries.task_states(each, ids)
            )
        return {}

    async def requeue(self, submission: task_pb2.TaskSubmission) -> None:
        await self._ask("requeue", lambda each: each.submit([submission], self._catalog))


def _label(role: str, request: Any) -> str:
    if not isinstance(request, WriteRequest):
        return "" if isinstance(request, ScanRequest) and role == "dispatcher" else f"{role} read"
    if request.mutations[0].delete or not request.mutations[0].key.startswith(HEAD):
        return "collect"
    if state := JournalHead.FromString(request.mutations[0].put).state:
        return "commit" if state == SUCCEEDED else "seal"
    return "append" if any(each.key.startswith(ROWS) for each in request.mutations) else "open"


async def _run_handler(runner: Runner, attempt: Attempt, invocation: Invocation) -> tuple[object, object]:
    """Stand in for a handler process."""

    def call(request: Any) -> Awaitable[Any]:
        # A freeze between the lease check and the step itself is beyond any protocol, so leave no gap there.
        serving = attempt.serve(request)
        return serving if isinstance(request, StartStep) else asyncio.create_task(serving)

    try:
        result, changes, _ = await runner.run(invocation, SimpleNamespace(call=call))
    except Suspended:
        return SimpleNamespace(outcome=task_pb2.ATTEMPT_OUTCOME_SUSPENDED), Changes()
    except (ConnectionError, CoordinatorError) as error:
        return SimpleNamespace(outcome=task_pb2.ATTEMPT_OUTCOME_FAILED, error=str(error)), Changes()
    return SimpleNamespace(outcome=task_pb2.ATTEMPT_OUTCOME_SUCCEEDED, result=result), changes
