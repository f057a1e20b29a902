"""Erasing a user's rows, and the tasks that their owner has in memory."""

from typing import Any

import pytest

from coordinator.api.v1.blob_pb2 import BlobChunk
from coordinator.api.v1.state_pb2 import LogChange, Mutation, WriteRequest
from coordinator.api.v1.task_pb2 import TaskUpdate
from coordinator.api.v1.user_pb2 import UserGeneration
from coordinator.apps.schedules.model import define
from coordinator.common.model.blob_layout import CHUNK, TRASH, USAGE
from coordinator.common.model.errors import Overloaded, UserErased
from coordinator.common.model.keys import GENERATION_KEY, SECRET_PREFIX, SUSPENDED_KEY
from tests.support.drivers.owner import DAY_S, Fleet
from tests.support.fakes.state import FakeHost, FakeShard, LocalState
from worker_agent.cluster.state.limits import state_size
from worker_agent.tasks.users.rows import STEP_ROWS, erase_step


class Shard(Fleet):
    """An owner and the State API on the same rows."""

    def __init__(self) -> None:
        super().__init__()
        self.rows = self.worker.rows
        self.state = LocalState(FakeHost(FakeShard(self.rows)))
        self.state.core.on_erasure = lambda user, row: self.worker.owner.erase(user, UserGeneration.FromString(row))

    async def write(self, *mutations: Mutation, **fields: Any) -> None:
        await self.state.send(WriteRequest(user="ann", mutations=mutations, include_hidden=True, **fields))

    async def step(self, *, keeps_access: bool = False) -> int:
        generation = await erase_step(self.state.send, "ann", 0, self.clock.wall_ms(), keeps_access=keeps_access)
        self.settle()
        return generation

    async def erase(self) -> int:
        while not (generation := await self.step()):
            pass
        return generation


@pytest.fixture
async def shard() -> Shard:
    return Shard()


async def test_an_interrupted_erasure_blocks_writes_until_it_is_repeated(shard: Shard) -> None:
    """Only the generation and the names of objects in the bucket remain. A late copy of the request erases nothing."""
    await shard.write(Mutation(key="log", log=LogChange(values=[b"x" * 20_000] * 10)))
    await shard.write(Mutation(key=USAGE, put=b""))
    for number in range(STEP_ROWS + 1):
        chunk = BlobChunk(object=str(number)).SerializeToString()
        await shard.write(Mutation(key=f"{CHUNK}{number}", put=chunk), Mutation(key=str(number), put=b""))
    for _ in range(2):
        await shard.step()
    with pytest.raises(Overloaded, match="is being erased"):
        await shard.write(Mutation(key="new", put=b""))
    generation = await shard.erase()
    trash = {f"{TRASH}{number}" for number in range(STEP_ROWS + 1)}
    assert set(shard.rows.keys("ann", 1000)) == {GENERATION_KEY, *trash}
    assert state_size(shard.rows, "ann").keys == 0
    await shard.write(Mutation(key="new", put=b""), generation=generation)
    assert (await shard.erase(), shard.rows.keys("ann", 1)) == (generation, ["new"])


@pytest.mark.parametrize(("first", "second"), [(True, True), (True, False), (False, True)])
async def test_secrets_stay_only_if_every_request_keeps_them(shard: Shard, first: bool, second: bool) -> None:
    """An import that finishes a real erasure, or is overtaken by one, saves no secret."""
    await shard.write(*(Mutation(key=f"{SECRET_PREFIX}{number}", put=b"x") for number in range(100)))
    for number in range(STEP_ROWS + 1):
        await shard.write(Mutation(key=f"{CHUNK}{number}", put=BlobChunk(object=str(number)).SerializeToString()))
    await shard.write(Mutation(key=USAGE, put=b""))
    await shard.step(keeps_access=first)
    await shard.step(keeps_access=second)
    while not await shard.step(keeps_access=True):
        pass
    left = [key for key in shard.rows.keys("ann", 1000) if not key.startswith(TRASH)]
    assert len(left) == 1 + 100 * (first and second)


@pytest.mark.parametrize("keeps_access", [False, True])
@pytest.mark.parametrize("has_failover", [False, True])
async def test_only_an_import_keeps_links_and_a_suspension(
    shard: Shard, has_failover: bool, keeps_access: bool
) -> None:
    """The data is deleted even behind more than a page of kept rows."""
    access = [SUSPENDED_KEY, "channels/details/phone", *(f"channels/links/{number}" for number in range(STEP_ROWS))]
    await shard.write(*(Mutation(key=key, put=b"1") for key in [*access, "note"]))
    await shard.step(keeps_access=keeps_access)
    if has_failover:
        shard.failover()
    while not await shard.step(keeps_access=keeps_access):
        assert shard.worker.owner.tenant("ann").is_suspended == keeps_access
    assert set(shard.rows.keys("ann", 1000)) - {GENERATION_KEY} == (set(access) if keeps_access else set())


@pytest.mark.parametrize("has_failover", [False, True])
async def test_tasks_in_every_state_go_and_those_of_others_stay(shard: Shard, has_failover: bool) -> None:
    """A waiter learns why, nothing comes back, and a child from before the erasure is refused."""
    shard.attach(slots=2)
    ids = [shard.submit("chat", user="ann") for _ in range(300)]
    shard.finish(write={"changes": {"schedules": {"beat": define("work", None, every_s=60).SerializeToString()}}})
    shard.finish("REJECTED")
    shard.assigned[0].suspend(60)
    running, other = shard.assigned[0], shard.submit(user="bob")
    waiter = shard.worker.owner.follow_task(*shard.worker.owner.find(ids[-1]), after=None, wake=lambda _: None)
    waiter.on_change()
    await shard.step()
    if has_failover:
        shard.failover()
    with pytest.raises(Overloaded, match="is being erased"):
        shard.submit(user="ann")
    await shard.erase()
    waiter.pull(update := TaskUpdate())
    assert update.task.error == running.revocation == "its user was erased"
    assert (shard.finish(), set(shard.states(*ids).split())) == (other, {"gone"})
    shard.wait(DAY_S)
    assert shard.rows.keys("ann", 10) == [GENERATION_KEY]
    assert [shard.metrics()[name] for name in ("dead_letters", "tasks_delayed", "tasks_blocked")] == [0, 0, 0]
    with pytest.raises(UserErased):
        shard.submit(user="ann", generation=0)
    assert shard.submit("chat", user="ann") == shard.finish("REJECTED")
    shard.failover()
    assert shard.metrics()["dead_letters"] == 1
