"""The reply that both the handler and the provider stream."""

import asyncio
import time
from collections.abc import AsyncIterator

TOKEN_INTERVAL_S = 0.02


async def paced_tokens(count: int) -> AsyncIterator[str]:
    """Yield "INDEX@DUE " at each due time, which is in seconds on the machine's monotonic clock.

    The first token fixes all due times. A consumer that blocks makes the later tokens late, and does not postpone them.
    """
    begun_s = time.monotonic()
    for index in range(count):
        due_s = begun_s + index * TOKEN_INTERVAL_S
        await asyncio.sleep(due_s - time.monotonic())
        yield f"{index}@{due_s:.4f} "
