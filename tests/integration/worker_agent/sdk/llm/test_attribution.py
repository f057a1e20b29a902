"""Model calls run from any ordinary code. They are charged to the task that makes them, or counted as unattributed."""

import asyncio
import json
import queue
import threading
import urllib.request
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextvars import copy_context
from functools import partial
from typing import Any

import aiohttp
import openai
import pytest
import requests
from aiohttp import web
from anyio.from_thread import start_blocking_portal

from coordinator.common.config.sdk import LlmSettings
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model.errors import InvalidRequest
from tests.integration.worker_agent.sdk.llm.conftest import Tasks
from tests.support.servers.llm import HI, STREAM, TOKENS, Provider, failure
from tests.unit.worker_agent.sdk.test_replay import from_before_upgrade
from worker_agent import App, Context, Step, Throttled, current_context
from worker_agent.base import metrics
from worker_agent.handler import leftovers
from worker_agent.runtime.metering import meter
from worker_agent.testing import AppTester

CHAT: dict[str, Any] = {"model": "gpt-5.2", "messages": [HI]}
KEYS = deque(["sk-1", "sk-2"])


@pytest.fixture
def provider(small_trust_store: None) -> Iterator[Provider]:
    """Serve from another thread, because some handlers block the test's event loop."""
    with start_blocking_portal() as portal, portal.wrap_async_context_manager(Provider().serving()) as serving:
        yield serving


@pytest.fixture
def blocking(provider: Provider) -> Iterator[openai.OpenAI]:
    with openai.OpenAI(base_url=provider.url, api_key="sk-own", max_retries=0) as shared:
        yield shared


@pytest.fixture
async def strict(provider: Provider) -> AsyncIterator[Tasks]:
    async with Tasks(provider, refuse_unattributed=True) as running:
        yield running


def unattributed() -> float:
    return sum(total for _, name, total, _ in metrics.drain() if name == "gpt_unattributed_per_min")


def callers(provider: Provider, client: openai.OpenAI) -> list[Callable[[], str]]:
    """Return blocking functions that each make one call, and return its text."""
    post = partial(requests.post, f"{provider.url}/chat/completions", timeout=60)

    def stream() -> str:
        chunks = client.chat.completions.create(model="gpt-5.2", messages=[HI], **STREAM)
        return "".join(each.choices[0].delta.content or "" for each in chunks if each.choices and each.choices[0].delta)

    def stream_with_requests() -> str:
        with post(json=CHAT | STREAM, stream=True) as response:
            events = [json.loads(line[6:]) for line in response.iter_lines(None) if line.startswith(b"data: {")]
        return "".join(choice.get("delta", {}).get("content", "") for each in events for choice in each["choices"])

    def rotate_keys() -> str:
        while KEYS:
            KEYS.rotate()
            return str(client.with_options(api_key=KEYS[0]).chat.completions.create(**CHAT).choices[0].message.content)
        return ""

    return [
        rotate_keys,
        stream,
        stream_with_requests,
        lambda: post(json=CHAT).json()["choices"][0]["message"]["content"],
    ]


def in_thread(call: Callable[[], str]) -> str:
    replies: list[str] = []
    (thread := threading.Thread(target=lambda: replies.append(call()))).start()
    thread.join()
    return replies[0]


async def test_calls_in_threads_are_charged_and_limited(
    tasks: Tasks, provider: Provider, blocking: openai.OpenAI
) -> None:
    """Two users share a pool whose threads the first one has started."""
    calls = callers(provider, blocking)

    async def in_executor() -> list[str]:
        return [await asyncio.get_running_loop().run_in_executor(None, call) for call in calls]

    metrics.drain()
    with ThreadPoolExecutor(2) as pool:
        handlers = [lambda: list(pool.map(lambda call: call(), calls)), lambda: [*map(in_thread, calls)], in_executor]
        for handler in handlers:
            assert list(await asyncio.gather(*(tasks.call(handler, user) for user in "ab"))) == 2 * [4 * ["HI"]]
    assert (tasks.tokens_used, unattributed()) == (dict.fromkeys("ab", 12 * TOKENS), 0)
    tasks.token_budgets["a"] = 0
    for call in calls:
        with pytest.raises(Throttled, match="budget"):
            await tasks.call(call, "a")
    assert len(provider.requests) == 24


@pytest.mark.parametrize("place", ["loop", "thread", "other loop"])
async def test_calls_that_block_the_event_loop_are_charged_afterwards(
    tasks: Tasks, provider: Provider, blocking: openai.OpenAI, place: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """No limit can stop them, so the exhausted budget must not lose their charge."""
    monkeypatch.setattr(meter, "BLOCKED_S", 0.05)
    calls, tasks.token_budgets["ann"] = callers(provider, blocking), 0

    async def ask() -> str:
        async with openai.AsyncOpenAI(base_url=provider.url, api_key="sk-own") as client:
            chunks = await client.chat.completions.create(model="gpt-5.2", messages=[HI], **STREAM)
            return "HI" if [each async for each in chunks] else ""

    async def handler() -> list[str]:
        if place == "other loop":
            return [in_thread(lambda: asyncio.run(ask())) for _ in calls]
        return [call() if place == "loop" else in_thread(call) for call in calls]

    assert await tasks.call(handler) == 4 * ["HI"]
    assert (tasks.tokens_used["ann"], [(each.reply, each.error) for each in tasks.model_calls]) == (
        4 * TOKENS,
        4 * [("HI", "")],
    )


async def test_requests_keeps_its_own_errors(tasks: Tasks, provider: Provider) -> None:
    """A refusal and a failed connection are free."""

    def post(url: str = provider.url) -> int:
        return requests.post(f"{url}/chat/completions", json=CHAT, timeout=60).status_code

    provider.script += [failure(400), failure(429, retry_after="9")]
    assert await tasks.call(post) == 400
    with pytest.raises(requests.ConnectionError):
        await tasks.call(partial(post, Provider().url))
    assert await tasks.call(post) == 429
    assert tasks.tokens_used["ann"] == 0


async def test_a_branch_that_outlives_its_task_cannot_call_a_model(
    tasks: Tasks, provider: Provider, blocking: openai.OpenAI
) -> None:
    """`gather` leaves it running when the budget stops its sibling, and nobody would pay for it."""
    call = callers(provider, blocking)[-1]
    has_ended = threading.Event()
    outcome: Future[object] = Future()

    def later() -> None:
        has_ended.wait()
        try:
            outcome.set_result(call())
        except InvalidRequest as error:
            outcome.set_result(error)

    async def handler() -> None:
        await asyncio.gather(asyncio.to_thread(call), asyncio.to_thread(later))

    tasks.token_budgets["ann"] = 0
    try:
        with pytest.raises(Throttled):
            await tasks.call(handler)
    finally:
        has_ended.set()
    assert "outlived its task" in str(await asyncio.wrap_future(outcome))
    assert provider.requests == []


async def test_what_cannot_be_metered_is_unattributed_unless_the_app_reserves(
    tasks: Tasks, strict: Tasks, provider: Provider, blocking: openai.OpenAI
) -> None:
    """The operator can have it refused, and a blocking client on the event loop too."""
    url, opener = f"{provider.url}/chat/completions", urllib.request.build_opener(urllib.request.ProxyHandler({}))

    async def through_aiohttp() -> None:
        async with aiohttp.request("POST", url, json=CHAT):
            pass

    async def reserved(call: Callable[[], Any]) -> None:
        await current_context().quota.reserve(5)
        await call()

    async def on_the_loop() -> None:
        blocking.chat.completions.create(**CHAT)

    calls: list[Callable[[], Any]] = [
        lambda: asyncio.to_thread(blocking.post, "/videos", body={}, cast_to=object),
        lambda: asyncio.to_thread(lambda: opener.open(url, json.dumps(CHAT).encode()).close()),
        through_aiohttp,
    ]
    metrics.drain()
    for call in calls:
        provider.script += [web.json_response({}), web.json_response({})]
        await tasks.call(call)
        await strict.call(partial(reserved, call))
    for call in (*calls, on_the_loop):
        with pytest.raises(InvalidRequest, match="refuse_unattributed"):
            await strict.call(call)
    assert (unattributed(), len(provider.requests), strict.tokens_used["ann"]) == (3, 6, 15)


async def test_hooks_and_batch_handlers_belong_to_no_task(provider: Provider, blocking: openai.OpenAI) -> None:
    """A batch handler can reserve for its tasks."""
    app, call = App(), partial(blocking.chat.completions.create, **CHAT)
    app.on_startup(lambda: call())

    @app.batch(size=1)
    async def batch(ctx: list[Context], reserves: list[bool]) -> list[None]:
        if reserves[0]:
            await ctx[0].quota.reserve(5)
        await asyncio.to_thread(call)
        return [None]

    metrics.drain()
    async with AppTester(app, replay=False) as tester:
        for reserves in (False, True):
            await tester.run("batch", {"reserves": reserves}, user="ann")
    with pytest.raises(InvalidRequest, match="outside a running task"):
        async with AppTester(app, ClusterConfig(llm=LlmSettings(refuse_unattributed=True))):
            pass
    assert (unattributed(), len(provider.requests), tester.tokens_used["ann"]) == (2, 3, 5)


async def test_a_worker_that_a_startup_hook_has_started_can_call_a_model(
    provider: Provider, blocking: openai.OpenAI
) -> None:
    """The refusal of code that outlives its task gives this advice."""
    app = App()
    has_job = asyncio.Event()
    workers: list[asyncio.Task[str]] = []

    async def work() -> str:
        await has_job.wait()
        return await asyncio.to_thread(callers(provider, blocking)[-1])

    @app.on_startup
    async def start() -> None:
        workers.append(asyncio.create_task(work()))

    async with AppTester(app):
        has_job.set()
        assert await workers[0] == "HI"


class SharedThread:
    """Runs the jobs of all tasks. The first job starts it."""

    def __init__(self) -> None:
        self._jobs = queue.SimpleQueue()
        self._thread = threading.Thread(target=self._work, name="shared")

    def run(self, job):
        if not self._thread.ident:
            self._thread.start()
        result = Future()
        self._jobs.put((job, result))
        return result.result()

    def close(self):
        self._jobs.put(None)
        self._thread.join()

    def _work(self):
        for job, result in iter(self._jobs.get, None):
            result.set_result(job())


@pytest.fixture
def shared(monkeypatch):
    monkeypatch.setattr(leftovers, "THREAD_EXIT_S", 0.01)
    thread = SharedThread()
    yield thread
    thread.close()


@pytest.mark.parametrize("has_own_threads", [False, True])
async def test_a_shared_thread_fails_the_task_that_would_pay_for_all(tasks, blocking, shared, has_own_threads):
    """That happens at its first use, and not only once two users overlap."""

    def call():
        return blocking.chat.completions.create(**CHAT).id

    job = partial(in_thread, call) if has_own_threads else call
    with pytest.raises(InvalidRequest, match="the thread 'shared' was still running"):
        await tasks.call(lambda: shared.run(job))


async def test_a_shared_thread_may_run_jobs_in_their_senders_contexts(tasks, blocking, shared):
    call = partial(blocking.chat.completions.create, **CHAT)
    for user in ("ann", "bob"):
        await tasks.call(lambda: shared.run(partial(copy_context().run, call)), user)
    assert tasks.tokens_used == {"ann": TOKENS, "bob": TOKENS}


async def test_a_thread_need_not_be_joined_once_it_has_delivered(tasks, blocking):
    def handler():
        reply = Future()
        threading.Thread(target=lambda: reply.set_result(blocking.chat.completions.create(**CHAT))).start()
        reply.result()

    await tasks.call(handler)
    assert tasks.tokens_used["ann"] == TOKENS


async def test_a_task_from_before_the_upgrade_may_leave_a_thread_running(tasks, blocking, shared):
    await from_before_upgrade(tasks).call(lambda: shared.run(partial(blocking.chat.completions.create, **CHAT)))
    assert tasks.tokens_used["ann"] == TOKENS


async def test_a_shared_asyncio_task_that_a_step_has_started_fails_the_task(tasks, provider):
    has_replied = asyncio.Event()
    workers = []

    async def work():
        async with openai.AsyncOpenAI(base_url=provider.url, api_key="sk-own") as client:
            await client.chat.completions.create(**CHAT)
        has_replied.set()
        await asyncio.Event().wait()

    async def handler():
        await current_context().step(Step("ask", inputs=[]), start)

    async def start():
        workers.append(asyncio.create_task(work()))
        await has_replied.wait()

    with pytest.raises(InvalidRequest, match="still running work"):
        await tasks.call(handler)
    workers[0].cancel()
