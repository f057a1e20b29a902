"""Waiting for shared work, which must behave alike on every version of Python."""

import asyncio

import pytest

from coordinator.common.runtime.shielding import shield


async def test_a_failure_after_one_waiter_has_left_reaches_the_other_and_is_not_logged(
    caplog: pytest.LogCaptureFixture,
) -> None:
    work: asyncio.Future[int] = asyncio.get_running_loop().create_future()
    impatient = shield(work)
    patient = shield(work)
    impatient.cancel()
    await asyncio.sleep(0)

    work.set_exception(OSError("the primary has changed"))
    with pytest.raises(OSError, match="the primary has changed"):
        await patient
    assert not caplog.records


async def test_a_waiter_gets_the_result_or_the_cancellation_of_the_work() -> None:
    assert await shield(asyncio.sleep(0, "done")) == "done"

    work = asyncio.create_task(asyncio.Event().wait())
    waiter = shield(work)
    work.cancel()
    with pytest.raises(asyncio.CancelledError):
        await waiter
