"""A user's values and logs, and the cache."""

from __future__ import annotations

import asyncio
import itertools
import json

from coordinator.client import Delete, Put
from tools.benchmarks.sweep.app import SENTENCE
from tools.benchmarks.sweep.feature import Case, Feature, collect, done
from worker_agent.runtime.cache.tiered import STALE_S_MAX

VALUE = json.dumps(SENTENCE).encode()
WRITE_KEYS_MAX = 900


async def write_keys(case: Case) -> None:
    for names in itertools.batched(case.names(), WRITE_KEYS_MAX, strict=False):
        await done(case.client.state.write(case.user, [Put(name, VALUE) for name in names]))


async def put_each(case: Case) -> None:
    for name in case.names():
        await done(case.client.state.put(case.user, name, VALUE))


async def get_each(case: Case) -> None:
    entries = [await done(case.client.state.get(case.user, name)) for name in case.names()]
    case.check(len(entries) - entries.count(None))


async def get_many(case: Case) -> None:
    case.check(len(await done(case.client.state.get_many(case.user, case.names()))))


async def scan(case: Case) -> None:
    case.check(len(await collect(case.client.state.scan(case.user))))


async def delete_keys(case: Case) -> None:
    await done(case.client.state.write(case.user, [Delete(name) for name in case.names()]))


async def delete_prefix(case: Case) -> None:
    case.check(await done(case.client.state.delete_prefix(case.user, "n")))


async def put_and_get_value(case: Case) -> None:
    await done(case.client.state.put(case.user, "large", b"x" * 1000 * case.size))
    entry = await done(case.client.state.get(case.user, "large"))
    case.check(len(entry.value) // 1000)


async def append(case: Case) -> None:
    await done(case.client.state.append(case.user, "log", *[VALUE] * case.size))


async def read_log(case: Case) -> None:
    pages = await collect(case.client.state.pages(case.user, "log"))
    case.check(sum(len(page.values) for page in pages))


async def fill_cache(case: Case) -> None:
    """Wait until no value is trusted any more, so that each hit checks its version, as in a user's next turn."""
    await case.run("cache_set")
    await asyncio.sleep(STALE_S_MAX)


FEATURES = (
    Feature("state-put", 20, "calls", python=put_each),
    Feature("state-get", 30, "calls", write_keys, only_reads=True, python=get_each, handler="get_keys"),
    Feature("state-write", 90, "keys", python=write_keys, handler="put_keys"),
    Feature("state-delete", 90, "keys", write_keys, python=delete_keys, handler="delete_keys"),
    Feature(
        "state-delete-prefix", 500, "keys", write_keys, python=delete_prefix, cli="state delete {0.user} --prefix n"
    ),
    Feature("state-transactions", 10, "transactions", handler="transactions"),
    Feature(
        "state-read",
        100,
        "keys",
        write_keys,
        only_reads=True,
        python=get_many,
        cli="state get {0.user} n00000",
        is_process_measured=True,
    ),
    Feature(
        "state-scan",
        1000,
        "keys",
        write_keys,
        only_reads=True,
        python=scan,
        cli="state scan {0.user}",
        handler="list_keys",
    ),
    Feature("state-value", 2000, "kB", python=put_and_get_value, handler="large_value"),
    Feature("log-append", 1000, "entries", python=append, handler="append"),
    Feature(
        "log-read",
        1000,
        "entries",
        append,
        only_reads=True,
        python=read_log,
        cli="state log {0.user} log --limit {0.size}",
        handler="read_log",
    ),
    Feature("cache-set", 20, "keys", handler="cache_set"),
    Feature("cache-hit", 50, "keys", fill_cache, handler="cache_get"),
    Feature("cache-load", 20, "keys", handler="cache_load"),
)
