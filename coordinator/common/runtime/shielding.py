"""Wait for shared work without cancelling it.

`asyncio.shield` logs an error if the work fails after a waiter has left. Here that is routine: a
caller times out, its write then fails with the failover, and the write's owner handles the failure.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable


def shield[T](work: Awaitable[T]) -> asyncio.Future[T]:
    """Return a future with the outcome of `work`. Cancelling it leaves `work` running.

    As for any future, asyncio logs an exception of `work` that nobody ever retrieves.
    """
    source = asyncio.ensure_future(work)
    if source.done():
        return source
    waiter: asyncio.Future[T] = source.get_loop().create_future()

    def pass_on(_: object) -> None:
        if source.cancelled():
            waiter.cancel()
            return
        error = source.exception()
        if waiter.cancelled():
            return
        if error is None:
            waiter.set_result(source.result())
        else:
            waiter.set_exception(error)

    def forget_waiter(_: object) -> None:
        source.remove_done_callback(pass_on)  # Long-lived work would otherwise keep every waiter that has left.

    source.add_done_callback(pass_on)
    waiter.add_done_callback(forget_waiter)
    return waiter
