"""A cluster that serves streaming chat. It has the default indicators, but samples and decides sooner."""

from __future__ import annotations

import json
import os
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from coordinator.api.records import Bottleneck
from coordinator.client import ClusterClient, TooBusy
from coordinator.common.config.sections.bottlenecks import BottleneckSettings
from coordinator.common.config.sections.monitoring import MonitoringSettings
from coordinator.common.config.sections.provisioner import ProvisionerSettings
from coordinator.common.config.sections.scaling import PoolScalingSettings, ScalingSettings
from coordinator.common.config.settings import ClusterConfig
from coordinator.fleet.tasks.model import DEFAULT_POOL
from coordinator.local.local_cluster import LocalCluster
from tests.support.cluster import unique_name
from tests.support.waiting import WAIT_S, wait_until
from tools.benchmarks.stream.provider import encode_event
from tools.dev.environment import ROOT

APP = "tests.support.apps.chat_drills:app"
TOKEN_S = 0.05


class Provider(ThreadingHTTPServer):
    """Streams each reply for `reply_s`, after `first_token_s`."""

    request_queue_size = 512
    first_token_s = 0.0
    reply_s = 1.0


class _Reply(BaseHTTPRequestHandler):
    server: Provider

    def do_POST(self) -> None:
        assert json.loads(self.rfile.read(int(self.headers["Content-Length"])))["stream"]
        tokens = round(self.server.reply_s / TOKEN_S)
        usage = {"prompt_tokens": 10, "completion_tokens": tokens, "total_tokens": 10 + tokens}
        with suppress(ConnectionError):
            self.send_response_only(200)
            self.send_header("Content-Type", "text/event-stream")
            self.end_headers()
            time.sleep(self.server.first_token_s)
            for _ in range(tokens):
                self.wfile.write(encode_event({"role": "assistant", "content": "word "}))
                time.sleep(TOKEN_S)
            self.wfile.write(encode_event({}, "stop", usage=usage) + b"data: [DONE]\n\n")


@dataclass
class Chat:
    """The users of the cluster, and what its operator sees."""

    client: ClusterClient
    provider: Provider

    def turn(self, user: str = "ann", **arguments: float) -> str:
        turn = self.client.threads.post("ask", "Hello", user=user, thread=unique_name("t"), arguments=arguments)
        return str(turn.result(2 * WAIT_S))

    @contextmanager
    def users(self, count: int, **arguments: float) -> Iterator[None]:
        """Keep `count` users chatting during the block. No accepted turn may fail."""
        done = threading.Event()

        def keep_chatting(number: int) -> None:
            done.wait(self.provider.reply_s * number / count)
            while not done.is_set():
                with suppress(TooBusy):
                    assert self.turn(f"user-{number}", **arguments).startswith("word")

        with ThreadPoolExecutor(count) as threads:
            results = threads.map(keep_chatting, range(count))
            try:
                yield
            except Exception as error:
                error.add_note(f"{self.client.bottlenecks.list()}\n{self.client.metrics.current('node')}")
                raise
            finally:
                done.set()
            list(results)

    def bottlenecks(self) -> list[Bottleneck]:
        return [each for each in self.client.bottlenecks.list().bottlenecks if each.state == "active"]

    def wait_for_bottleneck(self, signature: str) -> Bottleneck:
        def find() -> list[Bottleneck]:
            return [each for each in self.bottlenecks() if each.signature == signature]

        found = wait_until(find, signature, 2 * WAIT_S)[0]
        print(found)  # noqa: T201 - the evidence, shown with -s
        return found

    def wait_for_remedy(self, text: str) -> None:
        wait_until(lambda: any(text in each.description for each in self.client.bottlenecks.list().remediations), text)

    def wait_for_instances(self, count: int) -> None:
        wait_until(lambda: self.client.scaling.status().pools[0].ready == count, f"{count} instances", 2 * WAIT_S)

    def wait_for_cache(self, *, compresses: bool, writes_behind: bool) -> None:
        expected = [compresses, 4, writes_behind]
        wait_until(lambda: self.client.tasks.submit("cache_tuning").result(WAIT_S) == expected, "the cache is tuned")


@contextmanager
def serve_chat(directory: Path, *, is_autoscaled: bool = False) -> Iterator[Chat]:
    """Run the app on the one shard worker, or else in a pool of one or two instances."""

    def configure(config: ClusterConfig) -> ClusterConfig:
        config = replace(
            config,
            alerts=replace(config.alerts, interval_s=2),
            bottlenecks=BottleneckSettings(for_s=3),
            llm=replace(config.llm, base_url=f"http://127.0.0.1:{provider.server_port}/v1"),
            monitoring=MonitoringSettings(interval_s=1),
            placement=replace(config.placement, shards=4, replicas=1),
        )
        if not is_autoscaled:
            return replace(config, workers=tuple(replace(worker, app=APP) for worker in config.workers))
        # The default policy would grow the pool before any remedy does.
        pool = PoolScalingSettings(DEFAULT_POOL, policy="rules", instances_min=1, instances_max=2)
        return replace(config, provisioner=ProvisionerSettings(app=APP), scaling=ScalingSettings((pool,)))

    with (
        pytest.MonkeyPatch.context() as patch,
        Provider(("127.0.0.1", 0), _Reply) as provider,
        LocalCluster(directory, masters=1, workers=1, change=configure) as cluster,
    ):
        threading.Thread(target=provider.serve_forever, daemon=True).start()
        try:
            patch.setenv("PYTHONPATH", f"{ROOT}{os.pathsep}{directory}")
            cluster.start()
            cluster.wait_ready()
            chat = Chat(cluster.client(), provider)
            if is_autoscaled:  # A start saturates a small instance for longer than the shortened `for_s`.
                wait_until(lambda: chat.client.scaling.set_size(DEFAULT_POOL, 1), "the pool is sized")
                chat.client.scaling.set_paused(DEFAULT_POOL, True)
            wait_until(chat.turn, "the app serves", 2 * WAIT_S)
            wait_until(lambda: not chat.client.bottlenecks.list().bottlenecks, "the start is over")
            if is_autoscaled:
                chat.client.scaling.set_paused(DEFAULT_POOL, False)
            yield chat
        finally:
            provider.shutdown()
