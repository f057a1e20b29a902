"""Compare what the stand-ins for a model and Twilio have served with what users were charged, on a real cluster."""

import asyncio
import json
import logging
import math
import os
from collections import defaultdict
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass, replace
from pathlib import Path
from random import Random
from uuid import uuid4

import aiohttp
import pytest

from coordinator.apps.dev.dashboard import running_dashboard
from coordinator.common.config.sdk import PriceSettings
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model.errors import CoordinatorError
from coordinator.fleet.quotas.model import LEDGER_KEY
from coordinator.fleet.quotas.policy import DEFAULT_USD_PER_DAY
from coordinator.fleet.tasks.notices import DEFAULTS
from coordinator.local.local_cluster import LocalCluster
from tests.support.access import clusterctl
from tests.support.app_cluster import app_cluster
from tests.support.dashboard import Visitor
from tests.support.gateway import gateway_address
from tests.support.owners import owner_of
from tests.support.providers import openai_environment
from tests.support.servers.messaging import TwilioApi
from tests.support.waiting import WAIT_S, wait_until
from tests.support.webhooks import twilio_request
from tools.dev.telephone import Caller, Exchange, Network
from worker_agent.testing import Hold, ModelReply, ModelRequest, StandInModel

pytestmark = pytest.mark.full

SEED = int(os.environ.get("BILL_SEED", "1"))
BUDGET_USD = 2.0
ROUNDS = 10
PAGE_TOKENS = 2_000
TEXT_TOKENS = 10
REPLY_TOKENS = 40
INPUT_USD = 2e-6
OUTPUT_USD = 10e-6
SEGMENT_USD = 0.013
MINUTE_USD = 0.085
PAGES_MAX = 40
CALL_USD_MAX = PAGES_MAX * PAGE_TOKENS * INPUT_USD + REPLY_TOKENS * OUTPUT_USD
OVERDRAFT_USD = 3 * SEGMENT_USD + MINUTE_USD + CALL_USD_MAX
"""One reply and one notice by SMS, one notice by phone, and one model call."""
_log = logging.getLogger(__name__)


@dataclass(frozen=True, kw_only=True)
class Burst:
    """Equal calls of one user, each through a random client."""

    calls: int
    at_once: int
    pages: int = 0
    reasoning_tokens: int = 0
    is_stopped: bool = True

    @property
    def call_usd(self) -> float:
        return (PAGE_TOKENS * self.pages + TEXT_TOKENS) * INPUT_USD + (
            REPLY_TOKENS + self.reasoning_tokens
        ) * OUTPUT_USD


BURSTS = {
    "hidden-reasoning": Burst(calls=200, at_once=10, reasoning_tokens=15_000),
    "long-documents": Burst(calls=100, at_once=10, pages=100),
    "one-page": Burst(calls=5, at_once=1, pages=1),
    "long-replies": Burst(calls=188, at_once=188, reasoning_tokens=16_000, is_stopped=False),
}


class Providers:
    """The stand-ins. The model bills a whole reply even if nobody reads it."""

    def __init__(self) -> None:
        self.model = StandInModel(default=self._answer, word_delay_s=0.02)
        self.sms = TwilioApi()
        self.voice = Exchange()
        self.model_usd: dict[str, float] = defaultdict(float)

    def _answer(self, request: ModelRequest) -> ModelReply:
        user, pages, reasoning_tokens = request.prompt.partition("[")[0].split()  # The name of the PDF follows.
        input_tokens = PAGE_TOKENS * int(pages) + TEXT_TOKENS
        output_tokens = REPLY_TOKENS + int(reasoning_tokens)
        self.model_usd[user] += input_tokens * INPUT_USD + output_tokens * OUTPUT_USD
        return ModelReply("and " * REPLY_TOKENS, input_tokens=input_tokens, output_tokens=output_tokens)

    def bill_usd(self, user: str, number: str) -> float:
        lengths = [len(each.text) for each in list(self.sms.inbox(number).queue)]
        segments = sum(1 if length <= 160 else math.ceil(length / 153) for length in lengths)
        # A call that still rings counts as if a voicemail had taken it.
        minutes = self.voice.billed_minutes(number) + self.voice.ringing(number).qsize()
        return self.model_usd[user] + segments * SEGMENT_USD + minutes * MINUTE_USD


@pytest.fixture
def providers(monkeypatch: pytest.MonkeyPatch) -> Iterator[Providers]:
    providers = Providers()
    with providers.model, providers.sms, providers.voice:
        urls = {"SMS_API": providers.sms.url, "VOICE_API": providers.voice.url}
        for name, value in (openai_environment(providers.model) | urls).items():
            monkeypatch.setenv(name, value)
        yield providers


@pytest.fixture
def cluster(providers: Providers, tmp_path: Path) -> Iterator[LocalCluster]:
    def change(config: ClusterConfig) -> ClusterConfig:
        price = PriceSettings(config.llm.model, 1e6 * INPUT_USD, 1e6 * OUTPUT_USD)
        return replace(config, llm=replace(config.llm, prices=(price,)))

    with app_cluster(tmp_path, "tests.support.apps.spender:app", workers=3, change=change, slots=0) as running:
        yield running


async def send_burst(burst: Burst, http: aiohttp.ClientSession, *, headers: dict[str, str], random: Random) -> None:
    places = asyncio.Semaphore(burst.at_once)

    async def post_until_admitted(body: object) -> aiohttp.ClientResponse:
        while True:
            response = await http.post("/v1/chat/completions", json=body, headers=headers)
            if response.status != 429 or "TooBusy" not in await response.text():
                return response
            await asyncio.sleep(int(response.headers["Retry-After"]))

    async def send(client: str) -> None:
        order = json.dumps({"client": client, "pages": burst.pages, "reasoning_tokens": burst.reasoning_tokens})
        body = {"model": "answer", "stream": True, "messages": [{"role": "user", "content": order}]}
        async with places, await post_until_admitted(body) as response:
            async for line in response.content:
                if burst.is_stopped and b'"and ' in line:  # A notice has that word too, but does not begin with it.
                    response.close()
                    return

    await asyncio.gather(*map(send, random.choices(["ctx.llm", "httpx", "proxy"], k=burst.calls)))


class Spender:
    """A user who tries to get more than they pay for."""

    def __init__(self, index: int, cluster: LocalCluster, caller: Caller, *, http: aiohttp.ClientSession) -> None:
        self.user = f"user{index}"
        self.caller = caller
        self.random = Random(f"{SEED} {index}")
        self._client = cluster.client(timeout_s=WAIT_S)
        self._http = http
        self._headers = {"Authorization": f"Bearer {self._client.tokens.create(self.user, user=self.user)}"}

    async def link(self) -> None:
        await self._text(await asyncio.to_thread(self._link_code, "sms"))
        await self.caller.link(await asyncio.to_thread(self._link_code, "phone"), "481516")
        await self.caller.hang_up()

    def _link_code(self, channel: str) -> str:
        return str(self._client.tasks.submit(f"channels.{channel}.link", user=self.user).result()["code"])

    async def _text(self, text: str) -> None:
        path, body, headers = twilio_request(
            "/channels/sms", Body=text, From=self.caller.number, MessageSid=uuid4().hex
        )
        async with self._http.post(path, data=body, headers=headers):
            pass

    async def submit(self, name: str, **arguments: int) -> str:
        async with self._http.post(f"/v1/tasks/{name}", json=arguments, headers=self._headers) as response:
            assert response.ok, await response.text()
            return str((await response.json())["id"])

    async def ask(self, pages: int, *, stream: bool) -> aiohttp.ClientResponse:
        body = {"model": "read", "stream": stream, "messages": [{"role": "user", "content": str(pages)}]}
        return await self._http.post("/v1/chat/completions", json=body, headers=self._headers)

    async def act(self) -> None:
        pages = self.random.randint(1, PAGES_MAX)
        match self.random.choice(["disconnect", "burst", "stop", "fan out", "text", "remind", "ring", "dial"]):
            case "disconnect":
                response = await self.ask(pages, stream=True)
                async for line in response.content:
                    if b"and " in line:
                        break
                response.close()
            case "burst":
                burst = self.random.choice(list(BURSTS.values()))
                small = replace(burst, calls=1, pages=min(burst.pages, pages))
                await send_burst(small, self._http, headers=self._headers, random=self.random)
            case "stop":
                await asyncio.to_thread(self._client.threads.post, "read", str(pages), user=self.user, thread="web")
                await asyncio.sleep(self.random.random())
                await asyncio.to_thread(self._client.threads.stop, "web", user=self.user)
            case "fan out":
                await self.submit("fan_out", pages=pages)
            case "text":
                await self._text(str(pages))
            case "dial":
                await self.caller.dial()
                await self.caller.hang_up()
            case task:
                await self.submit(task)


async def test_users_are_charged_what_providers_bill(cluster: LocalCluster, providers: Providers) -> None:
    """They disconnect, stop turns and call in parallel, and the ledger's worker is killed during their calls."""
    client = cluster.client(timeout_s=WAIT_S)
    client.quotas.set("user", limits={"usd_per_month": BUDGET_USD})
    victim = owner_of(client, LEDGER_KEY)
    address = gateway_address(cluster, min(set(cluster.worker_ids) - {victim}))

    def is_settled() -> bool:
        unfinished = client.tasks.list(states=["running", "waiting"], limit=1_000).tasks
        # The others only sleep, for a minute or longer.
        is_busy = any(task.user.startswith("user") and task.name != "ring" for task in unfinished)
        return not is_busy and not client.quotas.usage().open_reservations

    async with aiohttp.ClientSession(f"http://{address}") as http:
        spenders = []
        for index in range(4):
            caller = Caller(providers.voice, f"+1555300000{index}", Network(http, address).post, timeout_s=WAIT_S)
            spenders.append(Spender(index, cluster, caller, http=http))
        await asyncio.gather(*(each.link() for each in spenders))
        providers.voice.calls.clear()  # The strangers' allowance has paid for a part of them.

        for number in range(ROUNDS):
            await asyncio.gather(*(each.act() for each in spenders for _ in range(2)))
            if number == 1:
                streams = [await each.ask(30, stream=True) for each in spenders]
                await streams[0].content.readuntil(b"and ")
                cluster.kill(victim)
                await asyncio.gather(*(each.read() for each in streams))
        await asyncio.to_thread(wait_until, is_settled, "all work has ended")

        for _ in range(math.ceil(BUDGET_USD / CALL_USD_MAX)):
            async with await spenders[0].ask(PAGES_MAX, stream=False):
                pass
        async with await spenders[0].ask(1, stream=False) as refusal:
            assert refusal.status == 429
            assert (await refusal.json())["error"]["code"] == "insufficient_quota"
        with pytest.raises(CoordinatorError, match="usage limit"):
            client.tasks.handle(await spenders[0].submit("fan_out", pages=1)).result(WAIT_S)

    for each in spenders:
        (charged,) = client.quotas.history(user=each.user)
        bill_usd = providers.bill_usd(each.user, each.caller.number) + MINUTE_USD  # With the call back.
        _log.warning("BILL_SEED=%d %s: billed $%.2f, charged %s", SEED, each.user, bill_usd, charged)
        # Only a call on the killed worker loses its count. By then, each user has acted five times.
        assert charged.estimated_calls <= 5
        lost_usd_max = charged.estimated_calls * CALL_USD_MAX
        assert 0.9 * (bill_usd - lost_usd_max) <= (charged.cost_usd or 0) <= 1.1 * bill_usd
        assert BUDGET_USD / 3 < bill_usd <= BUDGET_USD + OVERDRAFT_USD + lost_usd_max

    assert {"sms", "phone"} <= set(clusterctl(cluster, "quota usage").split())
    with running_dashboard(cluster) as dashboard:
        visitor = Visitor(f"http://{dashboard}").sign_in(client.tokens.create("operator", role="operator"))
        assert "sms" in visitor.get("/users").text
        assert "user0" in visitor.get("/users?by=usd").text


async def test_the_default_budget_is_the_bill(cluster: LocalCluster, providers: Providers) -> None:
    """Each burst is served until the budget is spent, and overdraws it by one call at most."""
    client = cluster.client(timeout_s=WAIT_S)
    url = f"http://{gateway_address(cluster, cluster.worker_ids[0])}"
    async with aiohttp.ClientSession(url, connector=aiohttp.TCPConnector(limit=0)) as http:
        for user, burst in BURSTS.items():
            headers = {"Authorization": f"Bearer {client.tokens.create(user, user=user)}"}
            await send_burst(burst, http, headers=headers, random=Random(SEED))
    wait_until(lambda: not client.quotas.usage().open_reservations, "all calls are settled")

    charged_usd = {total.user: total.cost_usd or 0 for total in client.quotas.history("user")}
    _log.warning("BILL_SEED=%d: billed %s, charged %s", SEED, dict(providers.model_usd), charged_usd)
    assert charged_usd == pytest.approx(providers.model_usd, rel=0.1)
    for user, burst in BURSTS.items():
        affordable_usd = min(burst.calls * burst.call_usd, DEFAULT_USD_PER_DAY)
        assert 0.99 * affordable_usd <= providers.model_usd[user] <= DEFAULT_USD_PER_DAY + burst.call_usd


def test_holds_do_not_fail_or_repeat_ordinary_work(cluster: LocalCluster) -> None:
    """Each user runs two tasks at once. One call with a document holds a quarter of Ann's budget, and all of Bob's."""
    client = cluster.client(timeout_s=WAIT_S)
    client.quotas.set("user", "bob", limits={"usd_per_day": 1})
    wait_until(lambda: client.quotas.usage("bob").accounts[0].limits["usd_per_day"] == 1, "the limit applies")
    tasks = [client.tasks.submit("nest", user=user) for user in ("ann", "ann", "bob", "bob")]
    for task in tasks:
        task.result(WAIT_S)
        assert not any(attempt.is_over_quota for attempt in task.get().attempts)


def test_the_turn_after_a_stop_says_why_it_waits(cluster: LocalCluster, providers: Providers) -> None:
    """The stopped call has a document, and so holds the whole budget until the provider has finished."""
    client = cluster.client(timeout_s=WAIT_S)
    client.quotas.set("user", "bob", limits={"usd_per_day": 1})
    wait_until(lambda: client.quotas.usage("bob").accounts[0].limits["usd_per_day"] == 1, "the limit applies")
    hold = Hold()
    providers.model.script.append(ModelReply("One two three four.", hold=hold))
    client.threads.post("read", "1", user="bob", thread="web")
    wait_until(hold.reached.is_set, "the reply has begun")
    client.threads.stop("web", user="bob")

    turn = client.threads.post("read", "0", user="bob", thread="web")
    with closing(client.threads.follow("web", user="bob")) as events:
        notice = next(each for each in events if each.type == "waiting")
    assert notice.text == DEFAULTS["busy"]
    assert "other model calls" in clusterctl(cluster, f"tasks show {turn.id}")
    hold.release()
    assert turn.result(WAIT_S)
