"""Whose entries a task reaches through `ctx.cache`."""

from itertools import product
from typing import Any

import pytest

from worker_agent import App, BlockingContext, Context
from worker_agent.testing import AppTester

app = App()
PLACES = list(product(["ann", "bob", ""], ["own", "shared"]))
"""Each user, or none, with each of the caches."""


def cache_of(ctx: Any, name: str) -> Any:
    return ctx.cache if name == "own" else getattr(ctx.cache, name)


@app.task
async def use(ctx: Context, cache: str, method: str, arguments: list[str]) -> Any:
    return await getattr(cache_of(ctx, cache), method)("inbox", *arguments)


@app.task
async def load(ctx: Context, cache: str, value: str) -> Any:
    return await cache_of(ctx, cache).get_or_load("inbox", lambda: value)


@app.task
def load_blocking(ctx: BlockingContext, cache: str, value: str) -> Any:
    return cache_of(ctx, cache).get_or_load("inbox", lambda: value)


def entry_of(user: str, cache: str) -> str:
    return "everybody's" if cache == "shared" else f"mail of {user or 'nobody'}"


@pytest.mark.parametrize("task", ["load", "load_blocking"])
async def test_only_the_shared_cache_crosses_users(task: str) -> None:
    """Under one key, each user loads and keeps their own value, and all of them get one shared value."""
    async with AppTester(app) as tester:
        for user, cache in PLACES:
            own = entry_of(user, cache)
            is_first = cache == "own" or user == "ann"
            assert await tester.run(task, {"cache": cache, "value": own if is_first else "again"}, user=user) == own
        for user, cache in PLACES:
            assert await tester.run(task, {"cache": cache, "value": "again"}, user=user) == entry_of(user, cache)


@pytest.mark.parametrize(("changer", "changed"), PLACES)
async def test_a_deletion_reaches_one_entry(changer: str, changed: str) -> None:
    """Deleting a key leaves the same key of every other cache."""
    async with AppTester(app) as tester:

        async def call(user: str, cache: str, method: str, *arguments: str) -> Any:
            return await tester.run("use", {"cache": cache, "method": method, "arguments": arguments}, user=user)

        for user, cache in PLACES:
            await call(user, cache, "set", entry_of(user, cache))
        await call(changer, changed, "delete")
        for user, cache in PLACES:
            entry = entry_of(user, cache)
            assert await call(user, cache, "get") == (None if entry == entry_of(changer, changed) else entry)


@pytest.mark.parametrize(
    ("cache", "name"),
    [
        ("own", "0686a14ed52d39440a05167f05e8b9c8"),
        ("shared", "0686a14ed52d39440a05167f05e8b9c8"),
        ("private", "user-b6d00425130bb2f91c554a53c477280497d61eb0e2f0c6ea86047f7b3b80c9b5"),
    ],
)
async def test_loaders_keep_the_names_that_journals_have(
    cache: str, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A step inside a loader is found under the loader's name, so the names are those that version 0.2.0 stored."""
    names = []

    async def run_loader(ctx: Context, name: str, loader: Any) -> Any:
        names.append(name)
        return loader()

    monkeypatch.setattr(Context, "_run_loader", run_loader)
    async with AppTester(app) as tester:
        await tester.run("load", {"cache": cache, "value": "mail"}, user="ann")
    assert names == [f"cache loader {name}"]
