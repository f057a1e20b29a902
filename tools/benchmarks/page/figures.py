"""The results that have no peer: delays of voice, the gains of optimizations, and what things cost."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import NamedTuple

from tools.benchmarks.page import targets
from tools.benchmarks.page.selection import Selection, difference, maximum, percent, ratio
from tools.benchmarks.page.tables import ANY, Target, cell, table


class Figure(NamedTuple):
    """A row."""

    label: str
    value: float | None
    target: Target = ANY


def figure_table(figures: Iterable[Figure]) -> str:
    """Format figures, with a column for the targets if they all have one."""
    figures = list(figures)
    if any(each.target == ANY for each in figures):
        return table(["Measure", "Result"], [[each.label, cell(each.value, each.target)] for each in figures])
    rows = [[each.label, cell(each.value, each.target), str(each.target)] for each in figures]
    return table(["Measure", "Result", "Target"], rows)


def voice(run: Selection) -> Iterator[Figure]:
    """Yield the delays of the most urgent class."""
    calls = run.benchmark("calls").where(of="p99", users=50)
    call_ms = maximum(*(calls.value("first_token_delay_ms", workers=workers) for workers in (1, 3)))
    yield Figure("From a caller's last word to the first token, p99, ms", call_ms, targets.VOICE_MS)
    over_http_ms = run.benchmark("stream").value("first_token_ms", group="P0", of="p99")
    yield Figure("A critical turn's first token over HTTP, p99, ms", over_http_ms, targets.VOICE_MS)


MODEL_GAINS = {
    "over 4 concurrent requests": ("Batching four concurrent prompts, % more throughput", targets.BATCHING_PERCENT),
    "3 of 10 requests repeat": ("Caching replies when 30 % repeat, % less latency", targets.CACHING_PERCENT),
    "first of 48 tokens at the client": ("Streaming, % less waiting for the first token", targets.STREAMING_PERCENT),
    "7 turns, budget of 128": ("Trimming a history of seven turns, % fewer tokens", targets.TRIMMING_PERCENT),
    "loopback, no TLS": ("Reusing local connections without TLS, % less overhead", targets.POOLING_PERCENT),
}
PAGE_LOAD_GAINS = {
    "cache": ("Caching a page's resources, % less load time", targets.PAGE_CACHE_PERCENT),
    "blocking": ("Blocking needless resources, % less load time", targets.BLOCKING_PERCENT),
}


def optimizations(run: Selection) -> Iterator[Figure]:
    """Yield the gain of each optimization that the specification names."""
    agent = run.benchmark("agent")
    for workload, (label, target) in MODEL_GAINS.items():
        yield Figure(label, agent.value("llm_gain", workload=workload), target)

    openings = agent.where(arrivals="back to back")
    saved_ms = difference(openings.value("page_open_ms", "cold browser"), openings.value("page_open_ms"))
    yield Figure("A pool of browsers, ms saved for each page in a series", saved_ms, targets.BROWSER_POOL_MS)
    for optimization, (label, target) in PAGE_LOAD_GAINS.items():
        loads = agent.where(optimization=optimization)
        remaining = ratio(loads.value("page_load_ms"), loads.value("page_load_ms", "without"))
        yield Figure(label, percent(difference(1, remaining)), target)
    speedup = ratio(agent.value("pages_per_s"), agent.value("pages_per_s", "without"))
    yield Figure("Eight parallel tabs, times the throughput", speedup, targets.TABS_TIMES)


def operations(run: Selection) -> Iterator[Figure]:
    """Yield how long operations take, and the limits of a cluster."""
    faults = ("killed holder, owner", "frozen owner", "frozen holder, stateless")
    resumed_s = maximum(*(run.benchmark("resume").value("resume_s", fault=fault) for fault in faults))
    yield Figure("From killing or freezing a worker until all its tasks have results, at worst, s", resumed_s)
    yield Figure("The slowest deployment or rollback, s", run.benchmark("deploy").highest("serving_s"))

    users = run.benchmark("users").where(users=10_000)
    yield Figure("Memory for each of 10,000 users, KiB", users.value("memory_each_kib"))
    yield Figure("Disk space for each of them, KiB", users.value("disk_each_kib"))
    yield Figure("From restarting the cluster until they are served again, s", users.value("restart_s"))

    calls_per_s = run.benchmark("quota").highest("calls_per_s")
    yield Figure("Model calls a second that one cluster can count against its quotas", calls_per_s)
