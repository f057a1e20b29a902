"""The comparisons with other systems, for both the tables and the chart of ratios."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass

from tools.benchmarks.page.scaling import LOAD_MULTIPLES
from tools.benchmarks.page.selection import Selection, ratio
from tools.benchmarks.page.tables import cell, table
from tools.benchmarks.result import OURS

PEER_NAMES = {
    "aiohttp": "Plain aiohttp",
    "apscheduler-interval": "APScheduler",
    "apscheduler-cron": "APScheduler",
    "bare": "Bare OpenClaw",
    "celery": "Celery",
    "dbos": "DBOS",
    "dramatiq": "Dramatiq",
    "etcd": "etcd",
    "limits": "limits on Redis",
    "litellm": "LiteLLM",
    "procrastinate": "Procrastinate",
    "redis": "Redis Cluster",
    "redis-durable": "Durable Redis Cluster",
    "rendezvous": "Rendezvous hashing",
    "restate": "Restate",
    "taskiq": "Taskiq",
    "temporal": "Temporal",
}
"""Of the variants that share a name, the best one counts."""


@dataclass(frozen=True, slots=True)
class Comparison:
    """Our value beside one peer's."""

    label: str
    peer: str
    ours: float
    theirs: float
    is_rate: bool
    """Whether more is better."""

    @property
    def advantage(self) -> float | None:
        """How many times better we are. Below 1 is a loss."""
        return ratio(self.ours, self.theirs) if self.is_rate else ratio(self.theirs, self.ours)

    @property
    def is_loss(self) -> bool:
        """Whether the peer is better."""
        return self.ours < self.theirs if self.is_rate else self.ours > self.theirs


def compare(label: str, case: Selection, metric: str) -> Iterator[Comparison]:
    """Yield a comparison for each peer that has a value in this case."""
    ours = case.value(metric)
    if ours is None:
        return
    is_rate = metric.endswith("_per_s") or metric == "goodput"
    variants: dict[str, list[float]] = {}
    for system, peer in PEER_NAMES.items():
        value = case.value(metric, system)
        if value is not None:
            variants.setdefault(peer, []).append(value)
    for peer, values in variants.items():
        best = max(values) if is_rate else min(values)
        yield Comparison(label=label, peer=peer, ours=ours, theirs=best, is_rate=is_rate)


def side_by_side(comparisons: Iterable[Comparison]) -> str:
    """Format a column for each peer. Our value is bold if any peer's is better."""
    by_label: dict[str, list[Comparison]] = {}
    for each in comparisons:
        by_label.setdefault(each.label, []).append(each)
    peers = dict.fromkeys(each.peer for row in by_label.values() for each in row)
    rows = []
    for label, row in by_label.items():
        theirs = {each.peer: each.theirs for each in row}
        rows.append([label, _our_cell(row), *(cell(theirs.get(peer)) for peer in peers)])
    return table(["Measure", "Ours", *peers], rows)


def one_by_one(comparisons: Iterable[Comparison]) -> str:
    """Format a row for each comparison."""
    rows = [[each.label, _our_cell([each]), cell(each.theirs), each.peer] for each in comparisons]
    return table(["Measure", "Ours", "Theirs", "Peer"], rows)


def _our_cell(row: Sequence[Comparison]) -> str:
    text = cell(row[0].ours)
    return f"**{text}**" if any(each.is_loss for each in row) else text


def overload(run: Selection) -> Iterator[Comparison]:
    """Compare the curve of one worker."""
    curve = run.benchmark("overload").where(topology="one-worker")
    yield from compare("Capacity, turns/s", curve, "capacity_per_s")
    for multiple in LOAD_MULTIPLES:
        yield from compare(f"Goodput at {multiple} C", curve.where(scenario=multiple), "goodput")
    for multiple in ("5", "10"):
        case = curve.where(scenario=multiple)
        yield from compare(f"First token at {multiple} C, p99, ms", case.where(of="p99"), "first_token_ms")
        yield from compare(f"Accepted turns that did not finish at {multiple} C", case, "lost")


def turns(run: Selection) -> Iterator[Comparison]:
    """Compare with the engines of durable execution."""
    turn = run.benchmark("turn").where(turn=None)
    for clients, case in turn.by("clients").items():
        yield from compare(f"Turns/s, {clients} clients", case, "turns_per_s")
        yield from compare("CPU per turn, ms", case, "cpu_ms_per_turn")
    for quantile, case in turn.by("of").items():
        yield from compare(f"One client's turn, {quantile}, ms", case, "turn_ms")
    for users, case in turn.by("users").items():
        yield from compare(f"Turns/s with slow steps, {users} users", case, "slow_turns_per_s")
    yield from compare("Idle CPU, % of a core", turn, "idle_cpu_percent")
    for steps, case in turn.by("steps").items():
        yield from compare(f"One step of {steps}, ms", case, "step_ms")
        yield from compare(f"Disk writes for one step of {steps}, KiB", case, "written_kib_per_step")
    for wait, case in run.benchmark("waits").where(of="p50").by("wait").items():
        yield from compare(f"Signal to a wait ({wait}), p50, ms", case, "signal_ms")


def tasks(run: Selection) -> Iterator[Comparison]:
    """Compare with the task queues."""
    for slots, case in run.benchmark("tasks").by("slots").items():
        yield from compare(f"Empty tasks/s, {slots} slots", case, "tasks_per_s")
        yield from compare(f"Submit to start, {slots} slots, p50, ms", case.where(of="p50"), "start_ms")


def coordination(run: Selection) -> Iterator[Comparison]:
    """Compare consensus, placement and cron."""
    raft = run.benchmark("raft").where(layer=None)
    yield from compare("Raft commits/s, 64 clients", raft.where(clients=64, call=None), "commits_per_s")
    shared = raft.where(clients=64, call="shared client")
    yield from compare("Raft commits/s, 64 callers of one client", shared, "commits_per_s")
    for clients, case in raft.where(call="batch").by("clients").items():
        yield from compare(f"Raft commands/s in batches, {clients} at a time", case, "commits_per_s")
    yield from compare("Raft commit, p50, ms", raft.where(through="leader", of="p50"), "commit_ms")
    yield from compare("Leader failover, p50, s", raft.where(of="p50"), "leader_failover_s")

    placement = run.benchmark("placement").where(workers=100, shards=16_384)
    yield from compare("Fullest of 100 workers over the mean", placement, "peak_to_average")
    yield from compare("First placement of 16,384 shards, s", placement.where(step="initial"), "plan_s")

    yield from _cron(run, "Cron", job=None)
    yield from _cron(run, "Cron task", job="task")


def _cron(run: Selection, label: str, *, job: str | None) -> Iterator[Comparison]:
    """Compare one kind of our jobs with the peers' only kind, which calls a function."""
    results = run.benchmark("cron").results
    cron = Selection([each for each in results if each.system != OURS or each.params.get("job") == job])
    for start, case in cron.where(leader="steady", of="p50").by("start").items():
        yield from compare(f"{label} lateness ({start}), p50, ms", case, "lateness_ms")
    yield from compare(f"{label} launches/s", cron.where(workers="real"), "launches_per_s")


def storage(run: Selection) -> Iterator[Comparison]:
    """Compare state, failover and migration."""
    # Plain Redis acknowledges a write from memory, so only the durable one is comparable.
    state = Selection([each for each in run.benchmark("state").where(shards=None).results if each.system != "redis"])
    yield from compare("Durable puts/s, 64 clients", state.where(clients=64), "puts_per_s")
    yield from compare("Durable puts/s in batches, one client", state.where(clients=1, call="batch"), "puts_per_s")
    yield from compare("Durable put, p50, ms", state.where(clients=1, call=None, of="p50"), "put_ms")
    yield from compare("Gets/s, 64 clients", state.where(clients=64), "gets_per_s")

    failovers = run.benchmark("failover").where(until="all keys", of="p50")
    defaults = Selection([each for each in failovers.results if each.params["setting"] != "fast"])
    yield from compare("From a kill until all keys take writes, s", defaults, "worker_failover_s")

    for load, case in run.benchmark("migration").where(shards=None, moves=None).by("load").items():
        yield from compare(f"Keys moved/s, {load}", case, "keys_per_s")
        for quantile in ("p50", "p99"):
            during = case.where(when="during", of=quantile)
            yield from compare(f"A write during moves, {load}, {quantile}, ms", during, "client_ms")


def model_calls(run: Selection) -> Iterator[Comparison]:
    """Compare streaming, the model client and quotas."""
    for scenario, case in run.benchmark("stream").by("scenario").items():
        users, _, history = scenario.partition("-")
        load = f"{users} users, {history} history" if history else f"{users} users"
        yield from compare(f"CPU per streamed turn, {load}, ms", case, "cpu_ms_per_turn")
    for callers, case in run.benchmark("agent").by("callers").items():
        yield from compare(f"Added to a model call, {callers} at a time, ms", case, "llm_added_ms")
    for kind, checks in run.benchmark("quota").where(callers=64).by("kind").items():
        for users, case in checks.by("users").items():
            yield from compare(f"Quota checks/s ({kind}), {users} users", case, "checks_per_s")


def residents(run: Selection) -> Iterator[Comparison]:
    """Compare OpenClaw with and without a cluster."""
    resident = run.benchmark("resident")
    yield from compare("Warm turn, s", resident, "turn_s")
    for name, case in resident.by("case").items():
        yield from compare(f"Start and first turn ({name}), s", case, "start_s")


def against_the_best(run: Selection) -> list[Comparison]:
    """Return each measure of the chart, against the peer that does best in it."""
    hardest: dict[str, Comparison] = {}
    for each in (*coordination(run), *storage(run), *turns(run), *tasks(run), *model_calls(run)):
        best = hardest.setdefault(each.label, each)
        is_better = each.theirs > best.theirs if each.is_rate else each.theirs < best.theirs
        if is_better:
            hardest[each.label] = each
    return list(hardest.values())
