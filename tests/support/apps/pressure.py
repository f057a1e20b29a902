"""An app whose tasks use slots, CPU time or memory until a file exists."""

import asyncio
import hashlib
import os
import time
from concurrent.futures import ThreadPoolExecutor

from worker_agent import App, Context

CPU_CORES_LIMIT = 0.25
MEMORY_BYTES_LIMIT = 1 << 30

app = App()
app.pool("narrow", slots=1)
leaked: list[bytes] = []


@app.task
def hold(until: str) -> int:
    """Occupy a slot, and return the id of the handler process."""
    while not os.path.exists(until):
        time.sleep(0.05)
    return os.getpid()


@app.task
def burn(until: str) -> None:
    """Keep 24 threads per core runnable, which lifts the load average above 2 per core within ten seconds."""

    def spin(_: int) -> None:
        os.nice(15)  # Per thread on Linux. Leaves CPU time for heartbeats.
        while not os.path.exists(until):
            hashlib.pbkdf2_hmac("sha256", b"", b"", 20_000)

    count = 24 * (os.cpu_count() or 1)
    with ThreadPoolExecutor(count) as threads:
        list(threads.map(spin, range(count)))


@app.task
def leak(until: str, size_bytes: int) -> None:
    """Leak some memory, and occupy a slot."""
    leaked.append(b"x" * size_bytes)
    hold(until)


@app.task
async def cache_tuning(ctx: Context) -> list[int]:
    """Return the switches that this process's cache uses."""
    await ctx.cache.set("key", 1)
    return list(ctx.cache._tiers._shared.tuning)


@app.task
async def fast(item: int) -> int:
    return item


@app.task(pool="narrow")
async def slow(item: int) -> int:
    await asyncio.sleep(0.3)
    return item


app.pipeline("chain", fast, slow, fast, buffer=4)
