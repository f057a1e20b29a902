"""ctx.cache in handlers, with AppTester and on real workers."""

import math
import socket
import sys
import time
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from coordinator.common.config.sdk import CacheSettings
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model.errors import ConfigError, InvalidRequest
from tests.integration.worker_agent.sdk.cache.app import app
from tests.support.app_cluster import app_cluster
from tests.support.servers.brokers import RedisServer
from tests.support.waiting import WAIT_S
from worker_agent import App, BlockingContext, Context
from worker_agent.runtime.cache.tiered import STALE_S_MAX
from worker_agent.testing import AppTester

APP = "tests.integration.worker_agent.sdk.cache.app:app"


def call(method: str, *arguments: Any, private: bool = False) -> tuple[str, dict[str, Any]]:
    return "first", {"method": method, "arguments": arguments, "private": private}


def one_pool_per_worker(config: ClusterConfig) -> ClusterConfig:
    workers = zip(config.workers, ("first", "second"), strict=True)
    config = replace(config, state=replace(config.state, user_keys_max=1))  # Must not limit cache versions.
    return replace(config, workers=tuple(replace(worker, pools=(pool,)) for worker, pool in workers))


@pytest.mark.parametrize("value", [0, False, "", [], None])
async def test_falsy_values_are_hits(value: Any) -> None:
    """Neither the default nor the loader replaces a falsy value."""
    async with AppTester(app) as tester:
        await tester.run(*call("set", "key", value))
        assert await tester.run(*call("get", "key", "default")) == value
        assert await tester.run("second", {"key": "key", "loaded": "loaded"}) == value


async def test_private_keys() -> None:
    """A private key is the user's key of `ctx.cache`, and needs a user."""
    async with AppTester(app) as tester:
        await tester.run(*call("set", "key", "secret", private=True), user="ann")
        assert await tester.run(*call("get", "key", private=True), user="ann") == "secret"
        assert await tester.run(*call("get", "key", private=True), user="bob") is None
        assert await tester.run(*call("get", "key"), user="ann") == "secret"
        with pytest.raises(InvalidRequest, match="needs a user"):
            await tester.run(*call("get", "key", private=True))


async def test_bad_input_keeps_the_old_value() -> None:
    """Invalid keys, values and lifetimes are refused before anything is invalidated."""
    local = App()
    cases: list[Any] = [("", 1), (7, 1), ("key", object()), ("key", "x" * (2 << 20))]
    cases += [("key", 1, ttl_s) for ttl_s in (0, -1, math.nan, math.inf, "5")]

    @local.task
    async def misuse(ctx: Context) -> Any:
        await ctx.cache.set("key", "old")
        for arguments in cases:
            with pytest.raises(InvalidRequest):
                await ctx.cache.set(*arguments)
        return await ctx.cache.get("key")

    async with AppTester(local) as tester:
        assert await tester.run("misuse") == "old"


async def test_a_skipped_loader_does_not_shift_steps() -> None:
    """When a retry hits the cache, a later step does not get the checkpoint of a step inside the loader."""
    local = App()

    @local.task
    async def ask(ctx: Context) -> str:
        await ctx.cache.get_or_load("key", lambda: ctx.step("ask", lambda: "inner"))
        answer = await ctx.step("ask", lambda: "outer")
        if ctx.attempt == 1:
            raise ConnectionError
        return answer

    async with AppTester(local) as tester:
        with pytest.raises(ConnectionError):
            await tester.run("ask", task_id="same")
        assert await tester.run("ask", task_id="same") == "outer"


async def test_missing_extra(monkeypatch: pytest.MonkeyPatch) -> None:
    """The error gives the install command, and the machine that needs it."""
    monkeypatch.setitem(sys.modules, "psycopg", None)
    async with AppTester(app, ClusterConfig(cache=CacheSettings(postgres_url="postgresql://host"))) as tester:
        with pytest.raises(ConfigError, match=r"install 'fleet-coordinator\[postgres\]'") as raised:
            await tester.run(*call("get", "key"))
    assert f"on {socket.gethostname()}, run" in str(raised.value)


@pytest.mark.smoke("the cache")
def test_invalidation_across_workers_without_servers(tmp_path: Path) -> None:
    """A change on one worker invalidates another's memory and disk tiers within the bound. Users are apart."""
    with app_cluster(tmp_path, APP, change=one_pool_per_worker) as cluster:
        client = cluster.client()

        def read(loaded: str) -> Any:
            return client.tasks.submit("second", {"key": "key", "loaded": loaded}).result(timeout_s=WAIT_S)

        client.tasks.submit(*call("delete", "key")).result(timeout_s=WAIT_S)
        assert [read("old"), read("unused")] == ["old", "old"]
        client.tasks.submit(*call("set", "key", "new")).result(timeout_s=WAIT_S)
        deadline_s = time.monotonic() + STALE_S_MAX
        while (started_s := time.monotonic()) and read("new") == "old":
            assert started_s < deadline_s
        for task in [client.tasks.submit(*call("delete", str(number))) for number in range(64)]:
            task.result(timeout_s=WAIT_S)
        assert list(client.state.users()) == []

        for user in ("ann", "bob"):
            inbox = client.tasks.submit("second", {"key": "inbox", "loaded": f"mail of {user}"}, user=user)
            assert inbox.result(timeout_s=WAIT_S) == f"mail of {user}"


@pytest.mark.full
def test_workers_share_redis(tmp_path: Path, redis: RedisServer, monkeypatch: pytest.MonkeyPatch) -> None:
    """A secret URL in the worker's environment reaches the cache, but not the handler's environment."""
    monkeypatch.setenv("CLUSTER__CACHE__REDIS_URL", redis.url)
    with app_cluster(tmp_path / "cluster", APP, change=one_pool_per_worker) as cluster:
        tasks = cluster.client().tasks
        tasks.submit(*call("set", "key", "shared")).result(timeout_s=WAIT_S)
        assert tasks.submit("second", {"key": "key", "loaded": "unused"}).result(timeout_s=WAIT_S) == "shared"


async def test_a_loader_cannot_wait_for_itself() -> None:
    """Nested loads work, but a cycle fails instead of blocking every reader of its keys."""
    local = App()

    @local.task
    async def nest(ctx: Context, keys: str) -> Any:
        async def load(rest: str) -> Any:
            return await ctx.cache.get_or_load(rest[0], lambda: load(rest[1:])) if rest else 1

        return await load(keys) + await load(keys)

    async with AppTester(local) as tester:
        for keys in ("aa", "aba"):
            with pytest.raises(InvalidRequest, match="'a' would wait for itself"):
                await tester.run("nest", {"keys": keys})
        assert await tester.run("nest", {"keys": "ab"}) == 2


async def test_a_plain_handler_has_private_keys() -> None:
    """Each user gets the value that was first loaded for that user."""
    local = App()

    @local.task
    def load(ctx: BlockingContext, value: str) -> Any:
        return ctx.cache.private.get_or_load("key", lambda: value)

    async with AppTester(local) as tester:
        assert await tester.run("load", {"value": "a"}, user="ann") == "a"
        assert await tester.run("load", {"value": "b"}, user="bob") == "b"
        assert await tester.run("load", {"value": "c"}, user="ann") == "a"
