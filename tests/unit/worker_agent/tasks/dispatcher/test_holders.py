"""What a dispatcher concludes about the instances that hold attempts, and what its successors inherit."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import pytest
from worker_agent.tasks.dispatcher.driver import Attachment

from coordinator.api.v1.dispatch_pb2 import ExecutorFrame, ExecutorHello
from coordinator.api.v1.enrolment_types_pb2 import WorkerTerms
from coordinator.api.v1.task_pb2 import TASK_STATE_RUNNING, TASK_STATE_SUCCEEDED, Task
from coordinator.common.model.clock import ManualClock
from tests.support.drivers.dispatcher import LocalPool, hello, submission
from worker_agent.tasks.dispatcher import holders
from worker_agent.tasks.rpc.terms import confine_address

ADDRESS = "10.0.0.7:7201"


class Scene:
    """One task on instance w1, whose frames the test sends. A lease and its margin take 12.5 s."""

    def __init__(self, pool: LocalPool, clock: ManualClock) -> None:
        self.pool = pool
        self.clock = clock
        self.listening = {ADDRESS}
        self.task_id = ""
        self.stream: Attachment

    async def connect(self, address: str) -> str:
        if address not in self.listening:
            raise ConnectionRefusedError(address)
        return address

    async def attach(self, address: str = ADDRESS, incarnation: str = "1") -> None:
        first = hello("w1")
        first.hello.address, first.hello.incarnation = address, incarnation
        if self.task_id and incarnation == "1":
            first.hello.held.add(task_id=self.task_id, attempt=1)
        self.stream = (await self.pool.dispatcher()).attach(first)
        self.task_id = self.task_id or (await self.pool.submit(submission())).id
        await self.after(0)

    async def detach(self) -> None:
        (await self.pool.dispatcher()).detach(self.stream)

    async def after(self, seconds: float) -> Task:
        """Return the task after the dispatcher has seen the clock advance, and its probes have run."""
        self.clock.advance(seconds)
        await (await self.pool.dispatcher()).await_earlier_requests([])
        await asyncio.sleep(0.6)
        return await self.pool.get(self.task_id)

    async def is_held_after(self, seconds: float) -> bool:
        task = await self.after(seconds)
        return task.state == TASK_STATE_RUNNING and len(task.attempts) == 1


@pytest.fixture
async def scene(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Scene]:
    async with LocalPool(clock=(clock := ManualClock())) as pool:
        monkeypatch.setattr(holders, "connect", (scene := Scene(pool, clock)).connect)
        yield scene


@pytest.mark.parametrize("does_dispatcher_die", [False, True])
async def test_a_refused_connection_redelivers_without_backoff(scene: Scene, does_dispatcher_die: bool) -> None:
    await scene.attach()
    scene.listening.clear()
    await (scene.pool.restart() if does_dispatcher_die else scene.detach())
    task = await scene.after(0)
    assert (task.failures, task.due_unix_ms) == (1, scene.clock.wall_ms())
    assert "refused a connection" in task.attempts[0].error


async def test_a_new_incarnation_redelivers_without_backoff(scene: Scene) -> None:
    await scene.attach()
    await scene.attach(incarnation="2")
    assert [each.incarnation for each in (await scene.after(0)).attempts] == ["1", "2"]


@pytest.mark.parametrize("address", [ADDRESS, "127.0.0.1:1", ""])
async def test_a_holder_that_is_silent_or_was_never_reached_keeps_its_lease(scene: Scene, address: str) -> None:
    await scene.attach(address)
    await scene.detach()
    assert await scene.is_held_after(12)
    assert not await scene.is_held_after(1)


async def test_a_refusal_means_nothing_while_the_holder_is_attached(scene: Scene) -> None:
    await scene.attach()
    scene.listening.clear()
    assert await scene.is_held_after(6)


@pytest.mark.parametrize("first_move_s", [0, 5])
async def test_moving_the_dispatcher_does_not_restart_a_lease(scene: Scene, first_move_s: float) -> None:
    await scene.attach()
    await scene.after(first_move_s)
    for _ in range(4):
        await scene.pool.restart()
        await scene.after(0)
        assert await scene.is_held_after((12 - first_move_s) / 4)
    assert not await scene.is_held_after(1)


async def test_a_renewal_after_a_silence_survives_the_next_move(scene: Scene) -> None:
    await scene.attach()
    await scene.after(10)
    (await scene.pool.dispatcher()).receive(scene.stream, ExecutorFrame(heartbeat_s=1))
    await scene.after(0)
    await scene.pool.restart()
    await scene.after(0)
    assert await scene.is_held_after(12)


async def test_nothing_stays_stored_about_an_instance_that_is_gone(scene: Scene) -> None:
    await scene.attach()
    await scene.detach()
    await scene.after(13)
    assert not await scene.pool.store().scan(holders.HOLDER, "", 10)


@pytest.mark.parametrize(("peer", "probed"), [("ipv4:10.0.0.9:4000", "10.0.0.9:22"), ("ipv6:%5B::1%5D:4", "[::1]:22")])
def test_a_stateless_instance_cannot_have_another_host_probed(peer: str, probed: str) -> None:
    confine_address(first := ExecutorHello(address="vault.internal:22"), WorkerTerms(), peer)
    assert first.address == probed


@pytest.mark.parametrize("does_dispatcher_move", [False, True])
async def test_a_committed_task_does_not_wait_for_a_silent_holders_lease(
    scene: Scene, does_dispatcher_move: bool
) -> None:
    await scene.attach()
    task = await scene.after(0)
    await scene.pool.journals.seal(Task(id=task.id, closing_state=TASK_STATE_SUCCEEDED, generation=task.generation))
    if does_dispatcher_move:
        await scene.pool.restart()
        await scene.after(0)
    assert await scene.is_held_after(3)
    task = await scene.after(1)
    assert "silent after its commit" in task.attempts[0].error
    assert (len(task.attempts), task.due_unix_ms) == (1, scene.clock.wall_ms())
