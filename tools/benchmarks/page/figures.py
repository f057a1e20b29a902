"""The results that have no peer: delays of voice, the gains of optimizations, and what things cost."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

from tools.benchmarks.page import targets
from tools.benchmarks.page.selection import Selection, difference, percent, ratio
from tools.benchmarks.page.tables import ANY, Target, cells, table, with_cases


class Figure(NamedTuple):
    """A row."""

    label: str
    values: Mapping[str, float | None]
    """By the name of their case. A single case has the empty name."""
    target: Target = ANY


def figure_table(figures: Iterable[Figure]) -> str:
    """Format figures, with a column for the targets if they have any."""
    figures = list(figures)
    rows = [[with_cases(each.label, each.values), cells(each.values.values(), each.target)] for each in figures]
    if all(each.target == ANY for each in figures):
        return table(["Measure", "Result"], rows)
    judged = [[*row, str(each.target)] for row, each in zip(rows, figures, strict=True)]
    return table(["Measure", "Result", "Target"], judged)


def voice(run: Selection) -> Iterator[Figure]:
    """Yield the delays of the most urgent class."""
    calls = run.benchmark("calls").where(of="p99")
    for users, load in ((0, "an idle cluster"), (50, "50 users streaming")):
        delays_ms = {
            "1 worker": calls.value("first_token_delay_ms", users=users, workers=1),
            "3 workers": calls.value("first_token_delay_ms", users=users, workers=3),
        }
        yield Figure(f"From a caller's last word to the first token, with {load}, p99, ms", delays_ms, targets.VOICE_MS)
    over_http_ms = run.benchmark("stream").value("first_token_ms", group="P0", of="p99")
    label = "A critical turn's first token over HTTP, with 50 users streaming, p99, ms"
    yield Figure(label, {"": over_http_ms}, targets.VOICE_MS)


def optimizations(run: Selection) -> Iterator[Figure]:
    """Yield the gain of each optimization that the specification names."""
    agent = run.benchmark("agent")

    def gain(workload: str) -> float | None:
        return agent.value("llm_gain", workload=workload)

    def opening_saved_ms(arrivals: str) -> float | None:
        case = agent.where(arrivals=arrivals)
        return difference(case.value("page_open_ms", "cold browser"), case.value("page_open_ms"))

    def loading_saved_percent(optimization: str) -> float | None:
        case = agent.where(optimization=optimization)
        remaining = ratio(case.value("page_load_ms"), case.value("page_load_ms", "without"))
        return percent(difference(1, remaining))

    batching = {"in turn": gain("over 4 sequential requests"), "at once": gain("over 4 concurrent requests")}
    yield Figure("Batching four prompts, % more throughput than sending them", batching, targets.BATCHING_PERCENT)
    caching = {"30 % repeat": gain("3 of 10 requests repeat"), "all repeat": gain("hits alone")}
    yield Figure("Caching replies, % less latency", caching, targets.CACHING_PERCENT)
    streaming = {"": gain("first of 48 tokens at the client")}
    yield Figure("Streaming 48 tokens, % less waiting for the first", streaming, targets.STREAMING_PERCENT)
    trimming = {"": gain("7 turns, budget of 128")}
    yield Figure("Trimming a history of seven turns, % fewer tokens", trimming, targets.TRIMMING_PERCENT)
    pooling = {"": gain("loopback, no TLS")}
    yield Figure("Reusing local connections without TLS, % less overhead", pooling, targets.POOLING_PERCENT)

    opening = {"with pauses": opening_saved_ms("spaced"), "back to back": opening_saved_ms("back to back")}
    yield Figure("A pool of browsers, ms saved for each page", opening, targets.BROWSER_POOL_MS)
    cache = {"": loading_saved_percent("cache")}
    yield Figure("Caching a page's resources, % less load time", cache, targets.PAGE_CACHE_PERCENT)
    blocking = {"": loading_saved_percent("blocking")}
    yield Figure("Blocking needless resources, % less load time", blocking, targets.BLOCKING_PERCENT)
    tabs = {"": ratio(agent.value("pages_per_s"), agent.value("pages_per_s", "without"))}
    yield Figure("Eight parallel tabs, times the throughput", tabs, targets.TABS_TIMES)


def operations(run: Selection) -> Iterator[Figure]:
    """Yield how long operations take, and the limits of a cluster."""
    resume = run.benchmark("resume")
    resumed_s = {
        "killed": resume.value("resume_s", fault="killed holder, owner"),
        "frozen": resume.value("resume_s", fault="frozen owner"),
        "frozen and stateless": resume.value("resume_s", fault="frozen holder, stateless"),
    }
    yield Figure("From a worker's failure until all its tasks have results, s", resumed_s)

    deploy = run.benchmark("deploy")
    sizes = {"no waiting tasks": {"waiting tasks": 0}, "10,000": {"waiting tasks": 10_000}}
    deployed_s = {name: deploy.highest("serving_s", **params) for name, params in sizes.items()}
    yield Figure("A deployment or a rollback, s", deployed_s)

    users = run.benchmark("users").where(users=10_000)
    sizes_kib = {"memory": users.value("memory_each_kib"), "disk": users.value("disk_each_kib")}
    yield Figure("What each of 10,000 users adds, KiB", sizes_kib)
    outages_s = {"failover": users.value("failover_s"), "restart of the cluster": users.value("restart_s")}
    yield Figure("Until 10,000 users are served again, s", outages_s)
    lists_ms = {when: users.highest("list_ms", when=when) for when in ("at rest", "after the restart")}
    yield Figure("The slowest list or dashboard page with 10,000 users, ms", lists_ms)

    calls_per_s = run.benchmark("quota").highest("calls_per_s")
    yield Figure("Model calls a second that one cluster can count against its quotas", {"": calls_per_s})
