"""clusterctl nodes: inspect and manage workers."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence

import click

from coordinator.api import records
from coordinator.cli.drain import DrainMonitor, runs_of
from coordinator.cli.moves import planned_moves_table
from coordinator.cli.removal import remove
from coordinator.cli.worker_health import health_report, health_text
from coordinator.client import ClusterClient
from coordinator.common.console.completion import NODE
from coordinator.common.console.formatting import NOTHING, age, duration, local_time, percent, size, word
from coordinator.common.console.nodes import get_node
from coordinator.common.console.output import echo, join_lines
from coordinator.common.console.progress import Progress, wait_until
from coordinator.common.console.session import Group, Session, now_unix_ms, pass_session
from coordinator.common.console.table import Column, facts, paragraph, table
from coordinator.features.auth.enrolment.cli.commands import join_tokens

COLUMNS = (
    Column("NODE"),
    Column("STATE"),
    Column("ZONE"),
    Column("WEIGHT", right=True),
    Column("PRIMARY", right=True),
    Column("REPLICAS", right=True),
    Column("JOINING", right=True),
    Column("JOBS", right=True),
    Column("KEYS", right=True),
    Column("UTILIZATION", right=True),
    Column("SEEN", right=True),
)


def state_text(node: records.Node) -> str:
    """Format a worker's state, noting whether it is suspect or draining."""
    state = word(node.state)
    if node.suspect_since_unix_ms and node.state in ("active", "draining"):
        return f"{state}, suspect"
    return f"{state}, draining" if node.drain_requested and state not in ("draining", "left") else state


def _still_runs(view: records.NodeView) -> str:
    """Format a draining worker's run count. It is not empty until these runs finish."""
    runs = runs_of(view) + view.metrics.running_tasks if view.node.drain_requested and view.connected else 0
    return f", {runs} run{'s' if runs == 1 else ''}" if runs else ""


def heartbeat_age_text(view: records.NodeView) -> str:
    """Format the age of the last heartbeat."""
    return NOTHING if view.heartbeat_age_ms < 0 or not view.connected else duration(view.heartbeat_age_ms / 1_000)


def nodes_table(views: Iterable[records.NodeView]) -> str:
    """Format workers as a table."""
    rows = [
        [
            view.node.id,
            state_text(view.node) + _still_runs(view),
            view.node.zone or NOTHING,
            f"{view.node.weight:g}",
            str(view.primaries),
            str(view.replicas),
            str(view.joining),
            str(view.jobs),
            "stateless" if view.node.is_stateless and not view.replicas else percent(view.key_share),
            f"{view.metrics.utilization.percent:.0f}%" if view.connected else NOTHING,
            heartbeat_age_text(view),
        ]
        for view in views
    ]
    return table(COLUMNS, rows)


def present_nodes_text(views: Sequence[records.NodeView]) -> str:
    """Format the workers that have not left as a table, followed by a count of the others."""
    present = [view for view in views if view.node.state != "left"]
    left = len(views) - len(present)
    if not left:
        return nodes_table(present)
    summary = "1 worker has left; --all lists it" if left == 1 else f"{left} workers have left; --all lists them"
    return join_lines(nodes_table(present), summary)


def node_text(view: records.NodeView) -> str:
    """Format the details of a worker."""
    node, metrics, now_ms = view.node, view.metrics, now_unix_ms()
    pairs = [
        ("worker", node.id),
        ("state", f"{state_text(node)}, for {age(node.state_since_unix_ms, now_ms)}"),
        ("health", health_text(view)),
        ("zone", node.zone or NOTHING),
        *([("machine", f"that of {node.first_worker}")] if node.first_worker else []),
        ("weight", f"{node.weight:g}"),
        ("gRPC", node.grpc_address or NOTHING),
        ("peer", metrics.peer_address or NOTHING),
        ("HTTP", node.http_address or NOTHING),
        *([("gateway", f"process {metrics.gateway.process_id or 'down'}")] if metrics.gateway else []),
        ("version", node.version or NOTHING),
        ("labels", ", ".join(f"{name}={node.labels[name]}" for name in sorted(node.labels)) or NOTHING),
        ("registered", local_time(node.registered_unix_ms)),
        ("process", f"{node.incarnation or NOTHING}, {'connected' if view.connected else 'not connected'}"),
        ("last seen", f"{heartbeat_age_text(view)} ago" if heartbeat_age_text(view) != NOTHING else NOTHING),
        ("assigned", f"{view.primaries} primaries, {view.replicas} replicas, {view.joining} joining, {view.jobs} jobs"),
        ("key space", f"{percent(view.key_share)} as primary" + (" (stateless)" if node.is_stateless else "")),
    ]
    if view.connected:
        received, sent = size(metrics.network_received_bytes_per_s), size(metrics.network_sent_bytes_per_s)
        used = metrics.utilization
        pairs += [
            (
                "utilization",
                f"{used.percent:.0f}%: slots {used.slots_percent:.0f}%, memory {used.memory_percent:.0f}%, "
                f"event loops {used.loops_percent:.0f}%",
            ),
            (
                "machine",
                f"CPU {metrics.cpu_percent:.0f}%, memory {metrics.memory_percent:.0f}%, "
                f"disk {metrics.disk_percent:.0f}%, network {received}/s in, {sent}/s out",
            ),
            (
                "process load",
                f"{size(metrics.resident_memory_bytes)} resident, {metrics.open_streams} streams, "
                f"{metrics.running_tasks} tasks and {metrics.running_launches} launches running"
                + (f", writes take {metrics.write_ms:.0f} ms" if metrics.write_ms else ""),
            ),
        ]
    return facts(pairs)


def summarize_moves(moves: Sequence[records.PlannedMove]) -> str:
    """Summarize moves by target: "5 moves (2 at once): 3 to w2, 2 to w3"."""
    targets = Counter(move.target or "be dropped" for move in moves)
    if not targets:
        return "nothing would move"
    now = sum(move.within_budget for move in moves)
    listed = ", ".join(f"{targets[target]} to {target}" for target in sorted(targets))
    return f"{targets.total()} moves ({now} at once): {listed}"


@click.group(
    cls=Group,
    commands=[remove, join_tokens],
    on_demand={"join": "coordinator.cli.join_leave:join", "leave": "coordinator.cli.join_leave:leave"},
)
def nodes() -> None:
    """Inspect, admit, drain or remove workers."""


@nodes.command("list")
@click.option("--all", "shows_all", is_flag=True, help="Also list the workers that have left.")
@pass_session
def list_nodes(session: Session, shows_all: bool) -> None:
    """List the workers with their state and load.

    The table only counts the workers that have left. JSON and YAML always include them.

    KEYS is the share of the key space for which the worker is primary. SEEN is the age of its last heartbeat. For a
    draining worker, STATE includes the number of unfinished tasks and cron runs. UTILIZATION is the highest of the
    worker's own shares of its slots, its memory and its event loops; `nodes show` also has its machine's load.

    \b
    Examples:
      clusterctl nodes list
      clusterctl nodes list -o json | jq -r '.nodes[] | select(.node.state == "active") | .node.id'
    """
    response = session.client(ClusterClient).nodes.list()
    format_nodes = nodes_table if shows_all else present_nodes_text
    session.show(response, lambda: format_nodes(response.nodes))


@nodes.command("show")
@click.argument("node", type=NODE)
@click.option("--check", is_flag=True, help="Exit with status 1 unless the worker is healthy.")
@pass_session
def show_node(session: Session, node: str, check: bool) -> int:
    """Show the details and the health checks of a worker.

    Only workers with an application run the four checks. `clusterctl pools show` names instances that were ejected for
    failing tasks.

    \b
    Examples:
      clusterctl nodes show w1
      clusterctl nodes show w1 -o json | jq '.metrics.health_reasons'
    """
    view = get_node(session.client(ClusterClient), node)
    session.show(view, lambda: node_text(view))
    is_healthy = health_report(view).status == "healthy"
    return 1 if check and not is_healthy else 0


@nodes.command("drain")
@click.argument("node", type=NODE)
@click.option("--dry-run", is_flag=True, help="Only check whether the drain is safe and summarize its moves.")
@click.option("--moves", "show_moves", is_flag=True, help="With --dry-run: list every move.")
@click.option("--wait", is_flag=True, help="Wait until the worker is empty and its tasks and runs have finished.")
@click.option("--wait-timeout", type=float, default=3600.0, show_default=True, help="Seconds to wait with --wait.")
@click.option("--force", is_flag=True, help="With --wait: report unfinished tasks and runs instead of waiting.")
@pass_session
def drain(
    session: Session, node: str, dry_run: bool, show_moves: bool, wait: bool, wait_timeout: float, force: bool
) -> int:
    """Move all shards and jobs off a worker.

    Shards keep their replica count throughout. Steps and cron runs finish in place. Tasks then go elsewhere, as do new
    runs when possible. The drain lasts until `nodes undrain` or until the empty worker stops. After a restart, the
    worker receives load again. Exits with status 1 if the drain is unsafe.

    \b
    Examples:
      clusterctl nodes drain w1 --dry-run            check whether it is safe
      clusterctl nodes drain w1 --dry-run --moves    also list the moves
      clusterctl nodes drain w1 --wait               drain and wait for completion
    """
    if force and not wait:
        raise click.UsageError("--force requires --wait")
    client = session.client(ClusterClient)
    response = client.nodes.drain(node, dry_run=dry_run)

    def text() -> str:
        lines = [paragraph(problem, "warning: ") for problem in response.problems]
        if dry_run:
            what = f"{node} can be drained" if response.safe else f"{node} cannot be drained now"
            lines.append(paragraph(f"{what}: {summarize_moves(response.moves)}"))
            if show_moves and response.moves:
                lines += ["", planned_moves_table(response.moves)]
        elif not wait:
            lines.append(f"{node} is being drained; `clusterctl nodes show {node}` shows the progress")
        return join_lines(*lines)

    session.show(response, text)
    if wait and not dry_run:
        monitor = DrainMonitor(client, node, force)
        with Progress() as progress:
            is_empty = wait_until(monitor.left, wait_timeout, progress)
        after, behind = duration(progress.elapsed_s), "" if is_empty and not force else monitor.left_behind()
        if not is_empty:
            problem = f"{node} is not empty after {after}: {behind}. The drain continues"
            echo(paragraph(problem, "error: "), err=True)
            return 1
        if behind:
            session.say(paragraph(f"{node} has no shards and no jobs, after {after}; {behind}"))
        else:
            session.say(f"{node} is empty, after {after}; it can be stopped")
    return 0 if response.safe or not dry_run else 1


@nodes.command("undrain")
@click.argument("node", type=NODE)
@pass_session
def undrain(session: Session, node: str) -> None:
    """Let a drained worker receive shards and jobs again.

    \b
    Example:
      clusterctl nodes undrain w1
    """
    session.client(ClusterClient).nodes.undrain(node)
    session.show({}, lambda: f"{node} is no longer draining")


@nodes.command("set-weight")
@click.argument("node", type=NODE)
@click.argument("weight", type=click.FloatRange(min=0, min_open=True))
@pass_session
def set_weight(session: Session, node: str, weight: float) -> None:
    """Set a worker's relative share of the load.

    Weight 2 gets twice the load of weight 1. `clusterctl rebalance plan` shows the resulting moves.

    \b
    Example:
      clusterctl nodes set-weight w1 2
    """
    session.client(ClusterClient).nodes.set_weight(node, weight)
    session.show({}, lambda: f"{node} has weight {weight:g} now; `clusterctl rebalance status` shows the moves")
