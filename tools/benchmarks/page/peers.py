"""The comparisons with other systems, for both the tables and the chart of ratios."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass

from tools.benchmarks.page.overload import one_worker
from tools.benchmarks.page.selection import Selection, ratio
from tools.benchmarks.page.tables import bold_if, cell, cells, join_cases, table, with_cases
from tools.benchmarks.result import OURS

LOAD_MULTIPLES = ("1", "2", "5", "10")

Peers = Mapping[str, Sequence[str]]
"""Each peer's systems in the records, by its name on the page. The best of them counts."""

AIOHTTP: Peers = {"Plain aiohttp": ["aiohttp"]}
RESTATE: Peers = {"Restate": ["restate"]}
ENGINES: Peers = {**RESTATE, "DBOS": ["dbos"], "Temporal": ["temporal"]}
QUEUES: Peers = {name: [name.lower()] for name in ("Celery", "Dramatiq", "Procrastinate", "Taskiq")}
SCHEDULERS: Peers = {"APScheduler": ["apscheduler-interval", "apscheduler-cron"], "Celery": ["celery"]}
ETCD: Peers = {"etcd": ["etcd"]}
RENDEZVOUS: Peers = {"Rendezvous hashing": ["rendezvous"]}
REDIS: Peers = {"Redis Cluster": ["redis"]}
DURABLE_REDIS: Peers = {"Durable Redis Cluster": ["redis-durable"]}
LITELLM: Peers = {"LiteLLM": ["litellm"]}
LIMITS: Peers = {"limits on Redis": ["limits"]}
OPENCLAW: Peers = {"OpenClaw alone": ["bare"]}


@dataclass(frozen=True, slots=True)
class Comparison:
    """Our value beside one peer's."""

    label: str
    peer: str
    ours: float
    theirs: float
    is_more_better: bool

    @property
    def advantage(self) -> float | None:
        """How many times better we are. Below 1 is a loss."""
        return ratio(self.ours, self.theirs) if self.is_more_better else ratio(self.theirs, self.ours)

    @property
    def is_loss(self) -> bool:
        """Whether the peer is better."""
        return self.ours < self.theirs if self.is_more_better else self.ours > self.theirs


@dataclass(frozen=True, slots=True)
class Measure:
    """A row: one metric in one or more cases."""

    label: str
    metric: str
    peers: Peers
    cases: Mapping[str, Selection]
    """By name. A single case has the empty name."""

    @property
    def is_more_better(self) -> bool:
        """Whether the metric is a rate."""
        return self.metric.endswith("_per_s") or self.metric == "goodput"

    def theirs(self, case: str, peer: str) -> float | None:
        """Return a peer's value."""
        variants = [self.cases[case].value(self.metric, system) for system in self.peers[peer]]
        return self._best(variants)

    def against_the_best(self, case: str) -> Comparison | None:
        """Compare with the peer that does best. Returns None if either side has no value."""
        ours = self.cases[case].value(self.metric)
        by_value = {self.theirs(case, peer): peer for peer in self.peers}
        best = self._best(by_value)
        if ours is None or best is None:
            return None
        label = with_cases(self.label, [case])
        return Comparison(label=label, peer=by_value[best], ours=ours, theirs=best, is_more_better=self.is_more_better)

    def _best(self, values: Iterable[float | None]) -> float | None:
        measured = [value for value in values if value is not None]
        return max(measured, default=None) if self.is_more_better else min(measured, default=None)


def side_by_side(measures: Iterable[Measure]) -> str:
    """Format a column for each peer. Our value is bold if any peer's is better."""
    measures = list(measures)
    peers = dict.fromkeys(peer for each in measures for peer in each.peers)
    rows = []
    for each in measures:
        theirs = [_their_cell(each, peer) if peer in each.peers else "" for peer in peers]
        rows.append([with_cases(each.label, each.cases), _our_cell(each), *theirs])
    return table(["Measure", "Ours", *peers], rows)


def one_by_one(measures: Iterable[Measure]) -> str:
    """Format measures that each have a peer of their own."""
    rows = []
    for each in measures:
        [peer] = each.peers
        rows.append([with_cases(each.label, each.cases), _our_cell(each), _their_cell(each, peer), peer])
    return table(["Measure", "Ours", "Theirs", "Peer"], rows)


def _our_cell(measure: Measure) -> str:
    texts = []
    for name, case in measure.cases.items():
        comparison = measure.against_the_best(name)
        is_loss = comparison is not None and comparison.is_loss
        texts.append(bold_if(is_loss, cell(case.value(measure.metric))))
    return join_cases(texts)


def _their_cell(measure: Measure, peer: str) -> str:
    return cells(measure.theirs(case, peer) for case in measure.cases)


def overload(run: Selection) -> Iterator[Measure]:
    """Compare the curve of one worker."""
    curve = one_worker(run)
    yield Measure("Capacity, turns a second", "capacity_per_s", AIOHTTP, {"": curve})
    loads = {f"{multiple}x": curve.where(scenario=multiple) for multiple in LOAD_MULTIPLES}
    yield Measure("Replies in time, as a share of our capacity", "goodput", AIOHTTP, loads)
    rushes = {name: loads[name] for name in ("5x", "10x")}
    slowest = {name: case.where(of="p99") for name, case in rushes.items()}
    yield Measure("First token, p99, ms", "first_token_ms", AIOHTTP, slowest)
    yield Measure("Accepted turns that did not finish", "lost", AIOHTTP, rushes)


def turns(run: Selection) -> Iterator[Measure]:
    """Compare with the engines of durable execution."""
    turn = run.benchmark("turn").where(turn=None)
    busy = {"": turn.where(clients=64)}
    yield Measure("Turns a second, from 64 clients", "turns_per_s", ENGINES, busy)
    yield Measure("Turns a second with slow steps, from 500 users", "slow_turns_per_s", RESTATE, {"": turn})
    yield Measure("CPU time per turn, ms", "cpu_ms_per_turn", ENGINES, busy)
    yield Measure("A single client's turn, ms", "turn_ms", ENGINES, _quantiles(turn))
    yield Measure("CPU use when idle, % of a core", "idle_cpu_percent", ENGINES, {"": turn})
    lengths = {f"in a turn of {steps}": turn.where(steps=steps) for steps in (20, 200)}
    yield Measure("One durable step, ms", "step_ms", ENGINES, lengths)
    yield Measure("Disk writes per step, KiB", "written_kib_per_step", ENGINES, lengths)
    signals = run.benchmark("waits").where(of="p50")
    waits = {"in memory": signals.where(wait="in memory"), "on disk": signals.where(wait="parked")}
    yield Measure("Waking a task that waits for a signal, p50, ms", "signal_ms", RESTATE, waits)


def tasks(run: Selection) -> Iterator[Measure]:
    """Compare with the task queues."""
    sizes = {f"{slots} slots": run.benchmark("tasks").where(slots=slots) for slots in (2, 32)}
    yield Measure("Empty tasks a second", "tasks_per_s", QUEUES, sizes)
    medians = {name: case.where(of="p50") for name, case in sizes.items()}
    yield Measure("From submitting a task to its start, p50, ms", "start_ms", QUEUES, medians)


def cron(run: Selection) -> Iterator[Measure]:
    """Compare both kinds of our jobs with the peers' only kind, which calls a function."""
    results = run.benchmark("cron").results
    kinds = {}
    for name, job in (("commands", None), ("tasks", "task")):
        kinds[name] = Selection([each for each in results if each.system != OURS or each.params.get("job") == job])
    for start, label in (("spread", "spread over a second"), ("burst", "due at once")):
        cases = {name: case.where(start=start, leader="steady", of="p50") for name, case in kinds.items()}
        yield Measure(f"Lateness of ten cron jobs {label}, p50, ms", "lateness_ms", SCHEDULERS, cases)
    rates = {name: case.where(workers="real") for name, case in kinds.items()}
    yield Measure("Cron launches a second", "launches_per_s", SCHEDULERS, rates)


def coordination(run: Selection) -> Iterator[Measure]:
    """Compare consensus and placement."""
    raft = run.benchmark("raft").where(layer=None)
    callers = {
        "one call each": raft.where(clients=64, call=None),
        "through our batching client": raft.where(clients=64, call="shared client"),
    }
    yield Measure("Raft commits a second, from 64 callers", "commits_per_s", ETCD, callers)
    batches = {
        "1 batch at a time": raft.where(call="batch", clients=1),
        "8 batches": raft.where(call="batch", clients=8),
    }
    yield Measure("Raft commands a second, sent in large batches", "commits_per_s", ETCD, batches)
    yield Measure("One Raft commit, p50, ms", "commit_ms", ETCD, {"": raft.where(through="leader", of="p50")})
    yield Measure("Failover of a killed leader, p50, s", "leader_failover_s", ETCD, {"": raft.where(of="p50")})

    placement = run.benchmark("placement").where(workers=100, shards=16_384)
    yield Measure(
        "Shards on the fullest of 100 workers, times the mean", "peak_to_average", RENDEZVOUS, {"": placement}
    )
    yield Measure("Placing 16,384 shards, s", "plan_s", RENDEZVOUS, {"": placement.where(step="initial")})


def storage(run: Selection) -> Iterator[Measure]:
    """Compare state, failover and migration."""
    # Plain Redis acknowledges a write from memory, so only the durable one is comparable.
    state = run.benchmark("state").where(shards=None)
    writers = {"64 clients": state.where(clients=64), "one client's batches": state.where(clients=1, call="batch")}
    yield Measure("Writes a second", "puts_per_s", DURABLE_REDIS, writers)
    yield Measure("One write, p50, ms", "put_ms", DURABLE_REDIS, {"": state.where(clients=1, call=None, of="p50")})
    yield Measure("Reads a second, from 64 clients", "gets_per_s", DURABLE_REDIS, {"": state.where(clients=64)})

    failovers = run.benchmark("failover").where(until="all keys", of="p50")
    defaults = Selection([each for each in failovers.results if each.params["setting"] != "fast"])
    yield Measure("From killing a worker until all keys take writes, s", "worker_failover_s", REDIS, {"": defaults})

    migration = run.benchmark("migration").where(shards=None, moves=None, load="50 writes per s")
    yield Measure("Keys moved to a new worker, a second", "keys_per_s", REDIS, {"": migration})
    yield Measure("One write while keys move, ms", "client_ms", REDIS, _quantiles(migration.where(when="during")))


def model_calls(run: Selection) -> Iterator[Measure]:
    """Compare streaming, the model client and quotas."""
    scenarios = {"30 users": "30", "100 users": "100", "50 with long histories": "50-long"}
    streams = {name: run.benchmark("stream").where(scenario=scenario) for name, scenario in scenarios.items()}
    yield Measure("CPU time per streamed turn, ms", "cpu_ms_per_turn", AIOHTTP, streams)
    calls = {f"{callers} at a time": run.benchmark("agent").where(callers=callers) for callers in (1, 8)}
    yield Measure("Time added to a model call, ms", "llm_added_ms", LITELLM, calls)
    quota = run.benchmark("quota").where(callers=64)
    checks = {
        "each one stored": quota.where(kind="exact", users=50),
        "from a local allowance, for 50 users": quota.where(kind="leased", users=50),
        "the same for 100,000": quota.where(kind="leased", users=100_000),
    }
    yield Measure("Quota checks a second", "checks_per_s", LIMITS, checks)


def residents(run: Selection) -> Iterator[Measure]:
    """Compare OpenClaw with and without a cluster."""
    resident = run.benchmark("resident")
    yield Measure("A turn of a running OpenClaw, s", "turn_s", OPENCLAW, {"": resident})
    starts = {"new user": resident.where(case="empty home"), "returning user": resident.where(case="wake 1")}
    yield Measure("Starting OpenClaw and its first turn, s", "start_s", OPENCLAW, starts)


def _quantiles(results: Selection) -> dict[str, Selection]:
    return {quantile: results.where(of=quantile) for quantile in ("p50", "p99")}


def against_the_best(run: Selection) -> list[Comparison]:
    """Return each case of the chart, against the peer that does best in it."""
    measures = (*turns(run), *tasks(run), *cron(run), *coordination(run), *storage(run), *model_calls(run))
    comparisons = [each.against_the_best(case) for each in measures for case in each.cases]
    return [each for each in comparisons if each is not None]
