"""Real owners, dispatchers and rounds in virtual time, with instances whose event loops are modelled.

A loop serves its work in the order of arrival. A turn passes through it several times until its first token, and then
once for each piece of its reply.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial

from coordinator.api.v1.dispatch_pb2 import CreditRequest
from coordinator.api.v1.task_pb2 import TaskSubmission
from coordinator.common.model.errors import TooBusy
from coordinator.common.runtime.background import BackgroundTasks
from coordinator.fleet.tasks import model
from coordinator.fleet.tasks.throttle import Throttle, TurnKind
from tests.support.drivers.owner import POOL, Attempt, Fleet, Worker
from tests.support.fakes.grants import KEYS
from tests.support.virtual_time import skipping_waits
from worker_agent.tasks.load.rounds import make_round

STEP_S = 0.01
START_PASSES = 10
PIECES = 8
PIECE_S = 0.5
PASS_CPU_S = 0.005
PING_CPU_S = 0.0002


@dataclass(frozen=True, kw_only=True)
class Work:
    """What each attempt does."""

    think_s: float = 0
    """How long its model takes to the first token."""
    pieces: int = PIECES
    worker_cpu_s: float = 0
    """What each of its START_PASSES also costs the shard worker's loop."""

    @property
    def model_s(self) -> float:
        return self.think_s + self.pieces * PIECE_S

    @property
    def capacity_per_s(self) -> float:
        return 1 / ((START_PASSES + self.pieces) * PASS_CPU_S)


CAPACITY_PER_S = Work().capacity_per_s
"""Of one instance."""


@dataclass(kw_only=True)
class Turn:
    """What a caller has seen."""

    sent_s: float
    first_token_s: float | None = None
    """After it was sent."""
    is_refused: bool = False
    is_throttled: bool = False
    """Whether its router has refused it."""
    task_id: str = ""


class Loop:
    """The event loop of one instance."""

    def __init__(self) -> None:
        self._free_s = 0.0
        self._rounds = {False: asyncio.Lock(), True: asyncio.Lock()}

    async def compute(self, cpu_s: float) -> None:
        now_s = asyncio.get_running_loop().time()
        self._free_s = max(self._free_s, now_s) + cpu_s
        await asyncio.sleep(self._free_s - now_s)

    async def delay_credit(self, *, delay_s: float, period_s: float) -> None:
        """Hold up the renewals of credit for a part of every period."""
        while True:
            await asyncio.sleep(period_s - delay_s)
            async with self._rounds[False]:
                await asyncio.sleep(delay_s)

    async def give_credit(self, request: CreditRequest, answer: Callable[[], None]) -> None:
        async with self._rounds[request.is_background]:
            await make_round(partial(self.compute, PING_CPU_S), rest_factor=request.rest_factor)
        answer()


class World:
    """A fleet whose attempts run by themselves.

    A task whose arguments are "parent" first waits for three children. With "brief", it does not think.
    """

    def __init__(self, *, workers: int, instances: int, slots: int, routers: int, work: Work) -> None:
        self.fleet = Fleet(workers=workers, request_own_credit=self._on_own_credit_request)
        self.work = work
        self.ended_s: dict[str, float] = {}
        """By task id."""
        self._worker_loop = Loop()
        self.tasks = BackgroundTasks()
        self.loops = {f"w{number}": Loop() for number in range(instances)}
        self.started_s: list[float] = []
        self.now_s = 0.0
        self.routers = [Throttle(self.fleet.clock.monotonic) for _ in range(routers)]
        """Turns use them in rotation. Without any, all turns reach their owner."""
        self.commit_s = 0.0
        """How long an accepted turn's router waits for the answer."""
        self._first_tokens: dict[str, asyncio.Event] = {}
        self._running: set[Attempt] = set()
        self._numbers = itertools.count()
        for name, loop in self.loops.items():
            instance = self.fleet.attach(name, slots=slots, is_elastic=True, unpaced_slots=model.DEFAULT_SLOTS)
            instance.holder.on_credit_request = partial(self._on_credit_request, loop)

    def _on_credit_request(self, loop: Loop, request: CreditRequest, answer: Callable[[], None]) -> None:
        self.tasks.spawn(loop.give_credit(request, answer))

    def _on_own_credit_request(self, request: CreditRequest, answer: Callable[[], None]) -> None:
        if self.work.worker_cpu_s:
            self._on_credit_request(self._worker_loop, request, answer)
        else:
            answer()

    async def run(self) -> None:
        while True:
            await asyncio.sleep(STEP_S)
            self.now_s += STEP_S
            self.fleet.wait(STEP_S)
            for attempt in self.fleet.assigned:
                if attempt not in self._running:
                    self._running.add(attempt)
                    self.started_s.append(self.now_s)
                    self.tasks.spawn(self._run_attempt(attempt))

    def first_token(self, task_id: str) -> asyncio.Event:
        return self._first_tokens.setdefault(task_id, asyncio.Event())

    async def _run_attempt(self, attempt: Attempt) -> None:
        loop = self.loops[attempt.instance.hello.instance_id]
        if attempt.assignment.arguments == '"parent"':
            children = [attempt.child() for _ in range(3)]
            attempt.idle()
            for child in children:
                await self.first_token(child).wait()
        for _ in range(START_PASSES):
            await loop.compute(PASS_CPU_S)
            if self.work.worker_cpu_s:
                await self._worker_loop.compute(self.work.worker_cpu_s)
        if self.work.think_s and attempt.assignment.arguments != '"brief"':
            await asyncio.sleep(self.work.think_s)
        self.first_token(attempt.task_id).set()
        if attempt in self.fleet.assigned:
            attempt.write(outputs=[{"kind": "output"}], is_lazy=True)
        first_token_s = self.now_s
        for number in range(1, self.work.pieces + 1):
            await asyncio.sleep(first_token_s + number * PIECE_S - self.now_s)
            await loop.compute(PASS_CPU_S)
        if attempt in self.fleet.assigned:
            self.ended_s[attempt.finish()] = self.now_s

    async def post(self, user: str = "", *, priority: str = "", arguments: str = "") -> Turn:
        """Submit a turn as a router does, and wait for its first token or its refusal. By default its user is new."""
        number = next(self._numbers)
        submission = TaskSubmission(
            name="work",
            user=user or f"user{number}",
            priority=model.parse_priority(priority),
            arguments=arguments,
            nonce=str(number),
        )
        submission.id = model.new_task_id(submission, KEYS.task_id_key)
        turn = Turn(sent_s=self.now_s, task_id=submission.id)
        router = self.routers[number % len(self.routers)] if self.routers else Throttle(self.fleet.clock.monotonic)
        worker = self.fleet.worker_at(model.task_hash(submission.id))
        kind = TurnKind(str(self.fleet.workers.index(worker)), submission.name, submission.priority, priority_max=0)
        permit = router.request_permit(kind, submission.user)
        if permit is None:
            entry = worker.owner.acceptance.describe_turn(submission)
            worker.node.dispatcher.pool(POOL).admission.count_refusal(entry)
            turn.is_throttled = True
            turn.is_refused = True
            return turn
        try:
            refusal = await self._admit(worker, submission)
        except asyncio.CancelledError:
            router.on_unused(permit)
            raise
        if refusal:
            router.on_refused(permit, is_user_limit=refusal.is_user_limit)
            turn.is_refused = True
            return turn
        asyncio.get_running_loop().call_later(self.commit_s, router.on_accepted, permit)
        await self.first_token(submission.id).wait()
        turn.first_token_s = self.now_s - turn.sent_s
        return turn

    async def _admit(self, worker: Worker, submission: TaskSubmission) -> TooBusy | None:
        """Store a turn as the intake does, or return its refusal."""
        acceptance = worker.owner.acceptance
        pool = worker.node.dispatcher.pool(POOL)
        entry = acceptance.describe_new_turn(submission)
        ticket = pool.request_admission(entry) if entry else None
        if ticket is None:
            acceptance.accept(submission)
            return None
        try:
            if not ticket.is_admitted:
                decided = asyncio.Event()
                ticket.on_decided = decided.set
                await decided.wait()
            if ticket.is_admitted:
                acceptance.accept(submission, waited_s=self.fleet.clock.monotonic() - ticket.arrived_s)
            return ticket.refusal
        finally:
            pool.end_admission(ticket)

    async def offer(self, multiple: float, duration_s: float, **options: str) -> list[Turn]:
        """Post turns at a multiple of the capacity, whatever becomes of them."""
        per_s = multiple * CAPACITY_PER_S * len(self.loops)
        posts = []
        for _ in range(round(per_s * duration_s)):
            posts.append(self.tasks.spawn(self.post(**options)))
            await asyncio.sleep(1 / per_s)
        return await asyncio.wait_for(asyncio.gather(*posts), 60)


@asynccontextmanager
async def running_world(
    *, workers: int = 1, instances: int = 1, slots: int = 500, routers: int = 1, work: Work | None = None
) -> AsyncIterator[World]:
    world = World(workers=workers, instances=instances, slots=slots, routers=routers, work=work or Work())
    with skipping_waits():
        world.tasks.spawn(world.run())
        try:
            yield world
        finally:
            await world.tasks.close()


def count_refused(turns: Iterable[Turn]) -> int:
    return sum(each.is_refused for each in turns)


def first_token_p99_s(turns: Iterable[Turn]) -> float:
    delays_s = sorted(each.first_token_s for each in turns if each.first_token_s is not None)
    return delays_s[int(0.99 * len(delays_s))]
