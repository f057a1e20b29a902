"""Measure ctx.llm on a real cluster with two replicas.

Added latency is relative to the bare `openai` library on an endpoint that replies at once. Ours includes the quota and
the replicated checkpoint. The LiteLLM proxy runs as one process with a master key and no database. The other
measurements use llama.cpp with a small model. The gains of caching and trimming depend on the workload, which each row
states. Variants alternate, so that changes in the machine's load affect all alike.
"""

from __future__ import annotations

import secrets
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from statistics import median
from typing import Any

from coordinator.client import ClusterClient
from coordinator.common.config.sdk import LlmSettings
from coordinator.common.config.settings import ClusterConfig
from coordinator.local.local_cluster import LocalCluster, wait_until
from tools.benchmarks.result import OURS, Emit, emit_quantiles
from tools.dev.models import api_server, environment_with, llama_server

LITELLM = "litellm[proxy]==1.116.0"
TIMEOUT_S = 300
CLAIMS = {
    "batching": "30-50 % more throughput",
    "caching": "20-40 % less latency",
    "streaming": "50 % less perceived latency",
    "trimming": "20-30 % fewer tokens",
    "pooling": "10-20 % less overhead",
}
CITIES = ["Paris", "Rome", "Cairo", "Lima", "Oslo", "Delhi", "Tokyo"]
FIXED_WORK = {"max_tokens": 16, "ignore_eos": True, "cache_prompt": False}


def run(emit: Emit, quick: bool) -> None:
    """Run all measurements. The first run installs LiteLLM, llama.cpp and the model."""
    overhead(emit, rounds=3 if quick else 15)
    gains(emit, rounds=1 if quick else 5)


def overhead(emit: Emit, rounds: int) -> None:
    """Compare ctx.llm with the LiteLLM proxy, and with itself on new connections."""
    litellm = environment_with("litellm", LITELLM).with_name("litellm")
    variables = {"OPENAI_API_KEY": "no-key", "LITELLM_LOCAL_MODEL_COST_MAP": "True", "LITELLM_LOG": "ERROR"}
    key = variables["LITELLM_MASTER_KEY"] = f"sk-{secrets.token_hex(32)}"
    request = {"model": "openai/instant", "messages": [{"role": "user", "content": "Hello"}], "max_tokens": 16}
    with (
        api_server([sys.executable, "-m", "tools.benchmarks.agent.instant_model"]) as url,
        api_server(
            [litellm, "--host=127.0.0.1", "--model=openai/instant", f"--api_base={url}"],
            variables,
            "/health/liveliness",
        ) as proxy,
        _cluster(url) as client,
    ):
        variants: dict[str, dict[str, Any]] = {
            OURS: {"request": request},
            "direct": {"request": request, "url": url},
            "litellm": {"request": request, "url": proxy, "key": key},
            "unpooled": {"request": request | {"disconnect": True}},
        }
        for callers in (1, 8):
            samples: defaultdict[str, list[float]] = defaultdict(list)
            for number in range(rounds + 1):
                for name, arguments in variants.items():
                    users = (f"user{each}" for each in range(callers))
                    tasks = [client.tasks.submit("chat", arguments | {"count": 10}, user=user) for user in users]
                    measured = [value for task in tasks for value in task.result(TIMEOUT_S)]
                    samples[name] += measured if number else []  # The first round warms up.
            for name in (OURS, "direct", "litellm"):
                emit_quantiles(emit, name, "llm_call_ms", "ms", {"callers": callers}, samples[name])
            for name in (OURS, "litellm"):
                emit(
                    name, "llm_added_ms", median(samples[name]) - median(samples["direct"]), "ms", {"callers": callers}
                )
            if callers == 1:
                _gain(emit, "pooling", "loopback, no TLS", 1 - median(samples[OURS]) / median(samples["unpooled"]))


def gains(emit: Emit, rounds: int) -> None:
    """Measure the optimizations that need a real model."""
    with llama_server() as url, _cluster(url) as client:
        _call(client, "chat", request={"messages": "Warm up.", "max_tokens": 1, "cache_ttl_s": 1})
        _batching(emit, client, rounds)
        _streaming(emit, client, rounds)
        _caching(emit, client)
        _trimming(emit, client)


def _batching(emit: Emit, client: ClusterClient, rounds: int) -> None:
    requests = [{"prompt": f"{city} is", **FIXED_WORK} for city in CITIES[:4]]
    variants = {
        "batched": [requests],
        "sequential": [[request] for request in requests],
        # Requests with different parameters do not share a batch.
        "concurrent": [[request | {"seed": seed} for seed, request in enumerate(requests)]],
    }
    runs = [
        {name: _call(client, "complete", groups=groups) for name, groups in variants.items()} for _ in range(rounds)
    ]
    for other in ("sequential", "concurrent"):
        _gain(emit, "batching", f"over 4 {other} requests", median(run[other] / run["batched"] for run in runs) - 1)


def _streaming(emit: Emit, client: ClusterClient, rounds: int) -> None:
    request, ratios = {"messages": "Describe Paris.", **FIXED_WORK, "max_tokens": 48}, []
    for _ in range(rounds):
        started_s = time.perf_counter()
        _call(client, "chat", request=request)
        replied_s = time.perf_counter()
        task = client.tasks.submit("chat", {"request": request | {"stream": True}}, user="ann")
        arrivals_s = [time.perf_counter() for _ in task.stream(TIMEOUT_S)]
        ratios.append((arrivals_s[0] - replied_s) / (replied_s - started_s))
    _gain(emit, "streaming", "first of 48 tokens at the client", 1 - median(ratios))


def _caching(emit: Emit, client: ClusterClient) -> None:
    plain, cached = [], []
    for city in [*CITIES, *CITIES[:3]]:
        request = {"messages": f"Describe {city}.", **FIXED_WORK}
        plain += _call(client, "chat", request=request)
        cached += _call(client, "chat", request=request | {"cache_ttl_s": 600})
    _gain(emit, "caching", "3 of 10 requests repeat", 1 - sum(cached) / sum(plain))
    _gain(emit, "caching", "hits alone", 1 - sum(cached[-3:]) / sum(plain[-3:]))


def _trimming(emit: Emit, client: ClusterClient) -> None:
    messages, full, trimmed = [], 0, 0
    for city in CITIES:
        messages.append({"role": "user", "content": f"What should I see in {city}?"})
        request = {"messages": messages, "max_tokens": 1}
        full += _call(client, "prompt_tokens", request=request)
        trimmed += _call(client, "prompt_tokens", request=request | {"prompt_tokens_max": 128})
        messages.append({"role": "assistant", "content": f"Start in the old town of {city}, then visit a museum."})
    _gain(emit, "trimming", "7 turns, budget of 128", 1 - trimmed / full)


def _gain(emit: Emit, technique: str, workload: str, share: float) -> None:
    params = {"technique": technique, "workload": workload, "claim": f"claim: {CLAIMS[technique]}"}
    emit(OURS, "llm_gain", 100 * share, "%", params)


def _call(client: ClusterClient, name: str, **arguments: Any) -> Any:
    return client.tasks.submit(name, arguments, user="ann").result(TIMEOUT_S)


@contextmanager
def _cluster(url: str) -> Iterator[ClusterClient]:
    """Run two workers, of which one runs the handlers."""

    def configure(config: ClusterConfig) -> ClusterConfig:
        first, second = config.workers
        return replace(
            config,
            llm=LlmSettings(base_url=url),
            placement=replace(config.placement, shards=4, replicas=2),
            workers=(replace(first, app="tools.benchmarks.agent.llm_app:app"), second),
        )

    with (
        tempfile.TemporaryDirectory() as directory,
        LocalCluster(Path(directory), masters=1, workers=2, change=configure) as cluster,
    ):
        cluster.start()
        cluster.wait_ready()
        client = cluster.client()
        wait_until(lambda: any(pool.slots for pool in client.pools.list()), TIMEOUT_S, "the app is ready")
        yield client
