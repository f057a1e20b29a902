"""Whatever one caller sends through a proxy, the other users' turns are all served, and the worker grows little.

The others' replies last ten seconds, as a real model's do. Short ones would slip through between the costly requests.
Run it on an idle machine, because a worker that lacks CPU time for any reason refuses turns.
"""

from __future__ import annotations

import asyncio
import multiprocessing
import re
import socket
import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from enum import Enum, auto
from http.client import HTTPConnection
from multiprocessing.synchronize import Event
from pathlib import Path

import aiohttp
import pytest

from coordinator.client import mint_user_token
from coordinator.common.config.addresses import split_address
from coordinator.common.runtime.open_files import raise_open_file_limit
from tests.support.app_cluster import app_cluster
from tests.support.cluster import unique_name
from tests.support.costly_requests import APP, Request, store_history, worst_requests
from tests.support.gateway import gateway_process
from tests.support.servers.programs import require_program
from tests.support.waiting import WAIT_S, wait_until
from tools.dev.debian_package import HAPROXY, NGINX
from tools.dev.proxies import Proxy

pytestmark = [
    pytest.mark.campaign,
    pytest.mark.timeout(10 * WAIT_S),
    pytest.mark.skipif(sys.platform != "linux", reason="needs /proc"),
]

GROWTH_BYTES_MAX = 200 << 20
PROXY_CONNECTIONS_MAX = 9_000
REPLY_S = 10
TURNS = 20
TURNS_PER_S = 2
ATTACKERS_ADDRESS = "127.0.0.2"


class Manner(Enum):
    """What each of the attacker's connections does."""

    REPEAT = auto()
    """It reads the response, and then connects again."""
    HOLD = auto()
    """It reads nothing, and stays open."""


@dataclass(frozen=True)
class Attack:
    """What one caller sends."""

    data: bytes
    connections: int
    manner: Manner


def closing_request(request: Request, token: str) -> bytes:
    return replace(request, headers={**request.headers, "Connection": "close"}).encode(token)


TURN = Request("POST", "/v1/tasks/echo", b"{}")
ANONYMOUS_ATTACKS = {
    "invalid tokens": Attack(closing_request(TURN, "junk"), 200, Manner.REPEAT),
    "health checks": Attack(closing_request(Request("GET", "/health"), "junk"), 200, Manner.REPEAT),
}
HAPROXY_ATTACKS = {
    "invalid tokens on many connections": Attack(closing_request(TURN, "junk"), 3_000, Manner.REPEAT),
    # A gateway does not read such a body, and so must close its connection.
    "invalid tokens with large bodies": Attack(
        closing_request(replace(TURN, body=bytes(20_000)), "junk"), 200, Manner.REPEAT
    ),
    "stalled headers": Attack(TURN.encode("junk")[:30], 11_000, Manner.HOLD),
    "stalled bodies": Attack(TURN.encode("junk")[:-1], 11_000, Manner.HOLD),
}
"""nginx cannot withstand these."""
WORST_REQUESTS = worst_requests()


async def _attack_on_one_connection(address: str, attack: Attack, sent: asyncio.Event) -> None:
    loop = asyncio.get_running_loop()
    while True:
        with socket.socket() as connection:
            connection.setblocking(False)
            connection.bind((ATTACKERS_ADDRESS, 0))
            if attack.manner is Manner.HOLD:
                connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4_096)
            with suppress(ConnectionError):
                await loop.sock_connect(connection, split_address(address))
                await loop.sock_sendall(connection, attack.data)
            sent.set()
            if attack.manner is Manner.HOLD:
                await asyncio.Future()
            with suppress(ConnectionError):
                while await loop.sock_recv(connection, 1 << 20):
                    pass


def run_attack(address: str, attack: Attack, is_under_way: Event) -> None:
    """Attack until this process is killed."""

    async def run() -> None:
        async with asyncio.TaskGroup() as group:
            for _ in range(attack.connections):
                sent = asyncio.Event()
                group.create_task(_attack_on_one_connection(address, attack, sent))
                await asyncio.sleep(0)
            await sent.wait()
            is_under_way.set()

    raise_open_file_limit()
    asyncio.run(run())


@dataclass
class Site:
    """One worker behind a proxy, with TLS between them."""

    proxy: Proxy
    gateway_process_id: int
    service_token: str
    attackers_token: str

    def memory_bytes(self, name: str) -> int:
        status = Path(f"/proc/{self.gateway_process_id}/status").read_text()
        found = re.search(rf"{name}:\s*(\d+) kB", status)
        assert found
        return int(found[1]) << 10

    def reset_peak_memory(self) -> None:
        Path(f"/proc/{self.gateway_process_id}/clear_refs").write_text("5")

    @contextmanager
    def attacked(self, attack: Attack) -> Iterator[None]:
        context = multiprocessing.get_context("spawn")
        is_under_way = context.Event()
        attacker = context.Process(target=run_attack, args=(self.proxy.address, attack, is_under_way))
        attacker.start()
        try:
            assert is_under_way.wait(WAIT_S)
            yield
            assert attacker.is_alive()
        finally:
            attacker.kill()
            attacker.join()

    async def chat(self, source: str, delay_s: float) -> str:
        """Stream a new user's turn on a new connection, and return "served" or what went wrong."""
        await asyncio.sleep(delay_s)
        headers = {"Authorization": f"Bearer {mint_user_token(self.service_token, unique_name('ann'))}"}
        body = {"model": "slow", "stream": True, "messages": [{"role": "user", "content": str(REPLY_S)}]}
        connector = aiohttp.TCPConnector(local_addr=(source, 0))
        async with aiohttp.ClientSession(connector=connector, timeout=aiohttp.ClientTimeout(WAIT_S)) as http:
            url = f"http://{self.proxy.address}/v1/chat/completions"
            async with http.post(url, json=body, headers=headers) as response:
                text = await response.text()
        is_whole = text.count("word ") == 5 * REPLY_S and "[DONE]" in text
        return "served" if is_whole else f"{response.status} {text[-200:]}"

    async def check(self, attack: Attack, *, may_share_address: bool = True) -> None:
        """Run the other users' turns during an attack. If they may, half of them come from the attacker's address."""
        sources = ["127.0.0.1", ATTACKERS_ADDRESS if may_share_address else "127.0.0.1"]
        self.reset_peak_memory()
        before_bytes = self.memory_bytes("VmRSS")
        with self.attacked(attack):
            turns = [self.chat(sources[number % 2], delay_s=number / TURNS_PER_S) for number in range(TURNS)]
            outcomes = await asyncio.gather(*turns)
        assert Counter(outcomes) == {"served": TURNS}
        assert self.memory_bytes("VmHWM") - before_bytes < GROWTH_BYTES_MAX


def is_serving(proxy: Proxy) -> bool:
    connection = HTTPConnection(proxy.address, timeout=WAIT_S)
    try:
        connection.request("GET", "/health")
        return connection.getresponse().status == 200
    except ConnectionError:
        return False
    finally:
        connection.close()


@pytest.fixture(scope="module", params=[HAPROXY, NGINX], ids=lambda package: package.program)
def site(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    raise_open_file_limit()
    with app_cluster(tmp_path_factory.mktemp("site"), APP, workers=1, slots=0, gateway_tls=True) as cluster:
        proxy = Proxy(require_program(request.param), cluster.config_path, connections_max=PROXY_CONNECTIONS_MAX)
        with proxy.running():
            wait_until(lambda: is_serving(proxy), "the proxy serves")
            service_token = cluster.client().tokens.create("web")
            attackers_token = mint_user_token(service_token, "eve", ttl_s=3_600)
            store_history(proxy.address, attackers_token)
            process_id = gateway_process(cluster, "w1").pid
            yield Site(proxy, process_id, service_token=service_token, attackers_token=attackers_token)


@pytest.mark.parametrize("name", WORST_REQUESTS)
async def test_a_user_who_repeats_a_costly_request(site: Site, name: str) -> None:
    data = closing_request(WORST_REQUESTS[name], site.attackers_token)
    await site.check(Attack(data, 16, Manner.REPEAT))


@pytest.mark.parametrize("name", [name for name, request in WORST_REQUESTS.items() if request.method == "GET"])
async def test_a_user_who_reads_no_response(site: Site, name: str) -> None:
    await site.check(Attack(WORST_REQUESTS[name].encode(site.attackers_token), 450, Manner.HOLD))


async def test_a_user_who_sends_turns_on_many_connections(site: Site) -> None:
    await site.check(Attack(closing_request(TURN, site.attackers_token), 1_000, Manner.REPEAT))


@pytest.mark.parametrize("name", ANONYMOUS_ATTACKS | HAPROXY_ATTACKS)
async def test_a_caller_without_a_token(site: Site, name: str) -> None:
    if name in HAPROXY_ATTACKS and site.proxy.name != "haproxy":
        pytest.skip("the guide says to limit this in front of nginx")
    attack = (ANONYMOUS_ATTACKS | HAPROXY_ATTACKS)[name]
    # Nothing tells a user's new connection from a stalled one at the same address.
    await site.check(attack, may_share_address=attack.manner is Manner.REPEAT)
