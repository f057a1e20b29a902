"""The owner of background tasks."""

import asyncio

from coordinator.common.runtime.background import BackgroundTasks, start_eagerly


async def test_close_cancels_in_start_order_and_waits() -> None:
    """Cancellation is repeatable, is not reported as an error, and has finished when `close` returns."""
    failed: list[str] = []
    ended: list[int] = []
    tasks = BackgroundTasks(lambda name, _: failed.append(name))

    async def work(number: int) -> None:
        try:
            await asyncio.Event().wait()
        finally:
            ended.append(number)

    for number in range(50):
        tasks.spawn(work(number))
    await asyncio.sleep(0)
    await tasks.close()
    assert (ended, failed, len(tasks)) == (list(range(50)), [], 0)


async def test_a_failure_is_reported_and_spares_the_other_tasks() -> None:
    """`on_error` gets the task's name and exception, and `wait` neither raises nor cancels."""
    failed: list[tuple[str, BaseException]] = []
    tasks, error = BackgroundTasks(lambda *failure: failed.append(failure)), ValueError("bug")

    async def fail() -> None:
        raise error

    tasks.spawn(fail(), "failing")
    other = tasks.spawn(asyncio.sleep(0, "done"))
    await tasks.wait()
    assert (failed, other.result(), list(tasks)) == ([("failing", error)], "done", [])


async def test_an_eager_start_does_not_depend_on_the_task_factory() -> None:
    """The client runs on its user's loop, whose factory may take no options."""

    async def answer() -> int:
        return 42

    loop = asyncio.get_running_loop()
    loop.set_task_factory(lambda loop, coroutine: asyncio.Task(coroutine, loop=loop))
    try:
        assert start_eagerly(answer()).result() == 42
    finally:
        loop.set_task_factory(None)
