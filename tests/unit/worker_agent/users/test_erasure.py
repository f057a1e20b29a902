"""What the simulation of an erasure does not cover: large users, blobs, neighbours, grants and wrong clocks."""

import asyncio
from typing import Any

import pytest
from worker_agent.tasks.dispatcher.records import FINISHED_INDEX

from coordinator.api.v1.blob_pb2 import BlobChunk
from coordinator.api.v1.dispatch_pb2 import TaskAssignment
from coordinator.api.v1.state_pb2 import LogChange, Mutation, WriteRequest
from coordinator.common.model.clock import SystemClock
from coordinator.common.model.errors import Overloaded, TaskNotFound, UserErased
from coordinator.common.model.keys import GENERATION_KEY
from coordinator.features.blobs.layout import CHUNK, TRASH, USAGE
from tests.support.drivers.dispatcher import CATALOG, LocalPool, submission
from tests.support.fakes.grants import make_grants
from tests.support.waiting import WAIT_S
from worker_agent.state.limits import state_size
from worker_agent.tasks.state_access import check_access
from worker_agent.users.rows import STEP_ROWS, erase_step


async def write(pool: LocalPool, *mutations: Mutation, **fields: Any) -> None:
    await pool.state.send(WriteRequest(user="ann", mutations=mutations, include_hidden=True, **fields))


async def erase_rows(pool: LocalPool, above: int = 0) -> int:
    while not (generation := await erase_step(pool.journals, "ann", above)):
        pass
    return generation


async def erase(pool: LocalPool) -> int:
    dispatcher = await pool.dispatcher()
    generation = await erase_rows(pool, dispatcher.machine.generations.start)
    assert (await dispatcher.erase_user("ann", generation, WAIT_S)).is_done
    return generation


async def test_an_interrupted_erasure_blocks_writes_until_it_is_repeated() -> None:
    """Only the generation and the names of objects in the bucket remain. A late copy of the request erases nothing."""
    async with LocalPool() as pool:
        await write(pool, Mutation(key="log", log=LogChange(values=[b"x" * 20_000] * 10)))
        await write(pool, Mutation(key=USAGE, put=b""))
        for number in range(STEP_ROWS + 1):
            chunk = BlobChunk(object=str(number)).SerializeToString()
            await write(pool, Mutation(key=f"{CHUNK}{number}", put=chunk), Mutation(key=str(number), put=b""))
        for _ in range(2):
            await erase_step(pool.journals, "ann", 0)
        with pytest.raises(Overloaded, match="is being erased"):
            await write(pool, Mutation(key="new", put=b""))
        generation = await erase_rows(pool)
        trash = {f"{TRASH}{number}" for number in range(STEP_ROWS + 1)}
        assert set(pool.shard.rows.keys("ann", 1000)) == {GENERATION_KEY, *trash}
        assert state_size(pool.shard.rows, "ann").keys == 0
        await write(pool, Mutation(key="new", put=b""), generation=generation)
        assert (await erase_rows(pool), pool.shard.rows.keys("ann", 1)) == (generation, ["new"])


async def test_an_instance_cannot_choose_its_generation() -> None:
    async with LocalPool() as pool:
        grants = make_grants(SystemClock())
        grant = grants.issue("task", TaskAssignment(user="ann", generation=5), "w1")
        mutations = [Mutation(key="a", put=b"")]
        request = WriteRequest(user="ann", mutations=mutations, grant=grant, generation=await erase_rows(pool))
        check_access(grants, request, "w1")
        with pytest.raises(UserErased):
            await pool.state.send(request)


async def test_many_queued_tasks_end_and_the_history_of_others_stays() -> None:
    """Ann and Bob share a row of the index. A waiter learns why, and a child of the old generation is refused."""
    async with LocalPool() as pool:
        dispatcher = await pool.dispatcher()
        pair = [submission(user=user) for user in ("ann", "bob")]
        queued = [submission("chat", user="ann") for _ in range(250)]
        await dispatcher.submit([*pair, *queued], CATALOG)
        await asyncio.gather(*(dispatcher.cancel(each.id) for each in pair))
        waiter = asyncio.create_task(pool.wait(queued[0].id))
        old = (await pool.get(queued[0].id)).generation
        await erase(pool)
        assert (await waiter).error == "its user was erased"
        assert not dispatcher.machine.table.entries
        assert await dispatcher.records.newest_ids(FINISHED_INDEX, 1000) == [pair[1].id]
        await pool.restart()
        with pytest.raises(TaskNotFound):
            await pool.get(pair[0].id)
        with pytest.raises(UserErased):
            await pool.submit(submission(user="ann", generation=old))


async def test_a_pool_that_starts_after_an_erasure_runs_new_tasks_and_refuses_a_generation_that_is_too_low() -> None:
    async with LocalPool() as pool:
        generation = await erase_rows(pool)
        # Each step of an erasure adds 1, so one in memory can get ahead of the clock's milliseconds.
        await asyncio.sleep(max(0, generation + 1 - pool.journals.clock.wall_ms()) / 1000)
        task = await pool.get((await pool.submit(submission(user="ann"))).id)
        await write(pool, Mutation(key="a", put=b""), generation=task.generation)
        response = await (await pool.dispatcher()).erase_user("ann", generation, WAIT_S)
        assert (response.is_done, response.generation_in_use) == (False, task.generation)
