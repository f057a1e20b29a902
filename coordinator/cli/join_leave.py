"""Start or stop a worker on this machine, for `clusterctl nodes join` and `clusterctl nodes leave`.

Both are idempotent. Each step first checks whether it is done, so an interrupted command can be repeated.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path
from typing import Any
from urllib.parse import quote

import click
import psutil

from coordinator.api import records
from coordinator.cli.drain import DrainMonitor, drain_timeout_option
from coordinator.client import ClusterClient
from coordinator.common.config.loader import load, worker_settings
from coordinator.common.config.settings import ClusterConfig, WorkerSettings
from coordinator.common.console.completion import NODE
from coordinator.common.console.formatting import duration, percent
from coordinator.common.console.options import TOKEN_WITHOUT_JOIN, join_token_option
from coordinator.common.console.output import join_lines
from coordinator.common.console.progress import Progress, wait_until
from coordinator.common.console.session import Command, Session, pass_session
from coordinator.common.discovery.consul_access import load_access
from coordinator.common.discovery.consul_entries import Entry, parse_health, parse_service
from coordinator.common.model.errors import ConfigError, Expired, Forbidden
from coordinator.common.rpc.locator import quickstart_config
from coordinator.common.runtime.accounts import check_access, check_owner
from coordinator.common.runtime.data_format import check_format
from coordinator.common.runtime.processes import is_alive
from coordinator.common.tls.certificates import Role
from coordinator.common.tls.constraints import require_value
from coordinator.common.tls.credentials import PLAINTEXT, daemon_credentials
from coordinator.core.placement.shares import band_around
from coordinator.local.app import inspect_app
from coordinator.local.consul_agent import consul_get, consul_put
from coordinator.local.daemons import last_line
from coordinator.local.errors import LocalError
from coordinator.local.local_worker import LocalWorker, default_directory, stop_process
from coordinator.local.machine import files_of_daemon

IN_SERVICE = ("active", "draining")
DEREGISTER_TIMEOUT_S = 60.0
"""Time for the masters to notice a stopped worker: several session leases."""

directory_option = click.option(
    "--dir",
    "directory",
    type=click.Path(file_okay=False, readable=False, path_type=Path),  # A later check says how to repair it.
    help="The worker's directory (default: ~/.local/state/coordinator/workers/NODE).",
)
dry_run_option = click.option("--dry-run", is_flag=True, help="Show what would happen without changing anything.")


@click.command(cls=Command)
@click.argument("node")
@directory_option
@click.option("--join", "masters", metavar="HOST:PORT,...", envvar="WORKER_AGENT_JOIN", help="A master's HTTP address.")
@join_token_option()
@click.option("--app", metavar="MODULE:APP", help="The app to run (default: worker.app, or the other workers' app).")
@click.option("--pool", "pools", multiple=True, metavar="NAME", help="Serve only this pool of the app. Repeatable.")
@click.option("--stateless/--no-stateless", default=None, help="Only run tasks, and take no shards or cron jobs.")
@click.option("--zone", help="Failure domain; the replicas of a shard prefer different zones.")
@click.option("--weight", type=float, help="Share of the load relative to other workers.")
@click.option("--grpc-address", metavar="HOST:PORT", help="Address for masters, workers and clients.")
@click.option("--http-address", metavar="HOST:PORT", help="Address for /health and /metrics.")
@click.option("--wait-timeout", type=float, default=600.0, show_default=True, help="Seconds to wait for rebalancing.")
@dry_run_option
@pass_session
def join(
    session: Session,
    /,
    node: str,
    directory: Path | None,
    masters: str | None,
    token: str,
    wait_timeout: float,
    dry_run: bool,
    **options: Any,
) -> None:
    """Start a worker on this machine, and wait until it has its share.

    Writes the worker's configuration, issues its certificate and starts it in the background. Safe to repeat.
    Soon after another join, it can take a minute longer, because shards rest for `placement.move_cooldown_s`.
    With --join and a token from `clusterctl nodes tokens create`, this machine needs no configuration or keys.
    The token then fixes the role, pools, zone and weight.

    \b
    Examples:
      CLUSTER_JOIN_TOKEN=... clusterctl nodes join w4 --join 10.0.0.1:7201 --app my_agent:app
      clusterctl --config cluster.toml nodes join w4 --grpc-address 10.0.0.14:7301
    """
    if token and not masters:
        raise click.UsageError(TOKEN_WITHOUT_JOIN)
    if masters and (dry_run or session.config_path):
        raise click.UsageError("--join cannot be combined with --config or --dry-run")
    worker = _local_worker(node, directory)
    check_owner(worker.config)
    check_access({worker.directory: files_of_daemon(node)})
    check_format(worker.data_directory / node)
    if worker.config.exists() and worker.joined_id() is None:
        raise LocalError(f"joining would overwrite {worker.config}; choose another --dir")
    if masters:
        cluster, source = _enrol(session, worker, masters, token), worker.config
        for name in ("stateless", "zone", "weight"):
            if options[name] is not None:
                require_value(node, name, options[name], getattr(worker_settings(cluster, node), name))
    else:
        # The cluster's file may have changed since the last join, so it takes precedence over the worker's copy.
        is_implicit = not session.config_path and session.find_config() in (None, quickstart_config())
        cluster, source = _connect(session, worker, prefer_saved=is_implicit)
    if options["app"] is None and worker.joined_id() is None:
        options["app"] = worker_settings(cluster, node).app or _common_app(session)
    config = worker.build_config(cluster, **options | {"pools": options["pools"] or None})
    view, process = find_node(session.client(ClusterClient), node), worker.process(source)
    is_member = view is not None and view.node.state != "left" and not view.node.is_new
    if cluster.discovery.backend == "consul" and not is_member and not masters:
        # A first admission needs Consul, so fail now instead of waiting for it.
        consul_get(load_access(cluster.discovery.consul, os.environ), "/v1/status/leader")
    if process is not None:
        session.say(f"{node} is already running (process {process.pid})")
    elif view is not None and view.connected:
        raise LocalError(f"{node} is already running at {view.node.grpc_address}; choose another id")
    elif dry_run:
        plan = _describe_join(session.client(ClusterClient), worker_settings(config, node))
        session.say(join_lines(f"would write {worker.config}", plan))
    else:
        try:
            if cluster.security.mode != PLAINTEXT and not masters:
                certificates = session.find_certificates() or Path(cluster.security.directory)
                worker.ensure_certificate(
                    cluster.name, certificates, worker_settings(config, node), is_member=view is not None
                )
            worker.save_config(config)
            if options["app"]:
                worker.save_app_directory()
            process = worker.start()
        except OSError as error:
            raise LocalError(f"cannot set up {node}: {error}; choose another --dir") from None
        session.say(f"started {node}; its log is {worker.log}")
    if dry_run or process is None:
        session.say("dry run: nothing was changed")
    else:
        _wait_for_share(session, worker, process, wait_timeout)


@click.command(cls=Command)
@click.argument("node", type=NODE)
@click.option("--force", is_flag=True, help="Interrupt its tasks and cron runs instead of waiting for them.")
@directory_option
@dry_run_option
@drain_timeout_option
@pass_session
def leave(session: Session, node: str, *, directory: Path | None, timeout_s: float, force: bool, dry_run: bool) -> None:
    """Drain and stop a worker on this machine, and deregister it from the masters and, if possible, from Consul.

    Uses the configuration that `nodes join` saved, unless --config is given. Refuses if a shard would fall below its
    replica count. Safe to repeat. The worker keeps its certificate and can join again, until `clusterctl nodes remove`.

    \b
    Examples:
      clusterctl nodes leave w4
    """
    worker = _local_worker(node, directory)
    cluster, source = _connect(session, worker, prefer_saved=not session.config_path)
    client = session.client(ClusterClient)
    view, process = find_node(client, node), worker.process(source)
    # An unknown id has left only if it once joined from here and is stopped. Anything else is a typo, a master or a
    # worker of another cluster, and must not be stopped.
    if view is None and (process is not None or worker.joined_id() is None):
        raise LocalError(f"cluster {cluster.name!r} has no worker {node!r}; see `clusterctl nodes list`")
    if view is None or view.node.state == "left":
        session.say(f"{node} has already left")
    else:
        moves = "" if view.node.drain_requested else f"; draining it takes {_check_drain(client, node)} moves"
        if view.connected and process is None:
            raise LocalError(
                f"{node} is running at {view.node.grpc_address}, but its process was not found here; "
                "run this on its machine, or give its directory with --dir; if a service runs it, run "
                f"`clusterctl nodes drain {node} --wait`, stop the service, and run `clusterctl nodes remove {node}`"
            )
        session.say(
            f"{node} has {view.replicas} shards, {view.jobs} jobs and {view.metrics.running_launches} running "
            f"launches{moves}"
        )
        if not dry_run:
            if not view.node.drain_requested:
                client.nodes.drain(node)
            session.say(wait_drained(client, node, timeout_s, force))
    if dry_run:
        if process:
            session.say(f"would stop process {process.pid}")
        session.say("dry run: nothing was changed")
        return
    if process is not None:
        session.say(f"{'stopped' if stop_process(process) else 'killed'} process {process.pid}")
    _wait_deregistered(session, cluster, node)


def _check_drain(client: ClusterClient, node: str) -> int:
    """Return the number of moves that a drain takes. Raises LocalError if it is unsafe or not permitted."""
    try:
        plan = client.nodes.drain(node, dry_run=True)
    except Forbidden:
        advice = f"run `clusterctl nodes drain {node}` as an operator, then repeat this command"
        raise LocalError(f"this machine's certificate may not drain workers; {advice}") from None
    if not plan.safe:
        raise LocalError(f"{node} cannot leave now: {'; '.join(plan.problems)}")
    return len(plan.moves)


def _local_worker(node: str, directory: Path | None) -> LocalWorker:
    worker = LocalWorker(node, (directory or default_directory(node)).expanduser().absolute())
    try:
        owner = worker.joined_id()
    except OSError as error:
        check_access({worker.directory: [worker.config.name]})  # If this is the cause, its error has the repair.
        raise LocalError(f"cannot read {worker.config}: {error.strerror}") from None
    if owner not in (None, node):
        raise LocalError(f"{worker.directory} belongs to worker {owner!r}, not {node!r}; check the id and --dir")
    return worker


def _enrol(session: Session, worker: LocalWorker, masters: str, token: str) -> ClusterConfig:
    """Obtain the worker's certificate and configuration, and connect the session with them."""
    from coordinator.features.auth.enrolment.join import (
        join_cluster,  # Its imports would slow down every `nodes` command.
    )

    try:
        config = join_cluster(masters, token, worker.id, worker.directory)
    except OSError as error:
        raise LocalError(f"cannot set up {worker.id}: {error}; choose another --dir") from None
    _connect_as_worker(session, config, worker.id)
    return config


def _connect_as_worker(session: Session, config: ClusterConfig, node: str) -> None:
    session.connect([master.grpc_address for master in config.masters], daemon_credentials(config, Role.WORKER, node))


def _common_app(session: Session) -> str:
    """Return the app of the other workers, or "" unless there is exactly one and it can be imported here."""
    apps = {each.app for each in session.client(ClusterClient).tasks.catalog().instances.values() if each.is_alive}
    if len(apps) != 1:
        return ""
    [app] = apps
    try:
        inspect_app(app)
    except LocalError as error:
        session.say(f"joining without an app: {error}")
        return ""
    session.say(f"using the app {app}, like the other workers")
    return app


def _connect(session: Session, worker: LocalWorker, *, prefer_saved: bool) -> tuple[ClusterConfig, Path]:
    """Point the session at the worker's cluster, verify its name, and return its configuration and that file's path.

    With `prefer_saved`, the worker's own copy is used if it exists.
    """
    source = worker.config if prefer_saved and worker.config.is_file() else session.find_config()
    if source is None:
        raise LocalError("no cluster configuration found; pass its cluster.toml with --config")
    session.say(f"using the configuration in {source}")
    config, session.config_path = load(source), source
    if worker.joined_id() and (joined := load(worker.config).name) != config.name:
        raise LocalError(f"{worker.directory} belongs to cluster {joined!r}, not {config.name!r}; check --config")
    if Path(config.security.directory).resolve() == worker.certificates.resolve():
        session.certificate_directory = session.find_certificates() or worker.operator_certificates()
        if session.certificate_directory is None and not any(worker.certificates.glob("operator-*.crt")):
            _connect_as_worker(session, config, worker.id)
    if (actual := session.client(ClusterClient).status().cluster_name) != config.name:
        raise LocalError(f"the masters belong to cluster {actual!r}, not {config.name!r}; check --config")
    return config, source


def find_node(client: ClusterClient, node: str) -> records.NodeView | None:
    """Return a worker, or None if the masters do not know it."""
    return next((view for view in client.nodes.list().nodes if view.node.id == node), None)


def _describe_join(client: ClusterClient, worker: WorkerSettings) -> str:
    if worker.stateless:
        return f"would start {worker.id} (stateless, gRPC {worker.grpc_address})"
    others = [
        view.node for view in client.nodes.list().nodes if view.node.id != worker.id and not view.node.is_stateless
    ]
    total = worker.weight + sum(node.weight for node in others if node.state in IN_SERVICE and not node.drain_requested)
    return (
        f"would start {worker.id} (zone {worker.zone or '-'}, weight {worker.weight:g}, gRPC {worker.grpc_address}) "
        f"with about {percent(worker.weight / total)} of the load"
    )


def _wait(pending: Callable[[], str | None], timeout_s: float, on_timeout: Callable[[], str] | None = None) -> str:
    """Show what is pending until that is None, and return the formatted elapsed time. Raises LocalError on timeout."""

    def poll() -> str | None:
        try:
            return pending()
        except Expired as error:
            return f"no response yet: {error}"

    with Progress() as progress:
        if not wait_until(poll, timeout_s, progress):
            detail = on_timeout() if on_timeout else f"{poll()}; repeat the command to keep waiting"
            raise LocalError(f"timed out after {duration(timeout_s)}: {detail}")
        return duration(progress.elapsed_s)


def _wait_for_share(session: Session, worker: LocalWorker, process: psutil.Process, timeout_s: float) -> None:
    client, node = session.client(ClusterClient), worker.id

    def pending() -> str | None:
        if not is_alive(process):
            raise LocalError(f"{node} exited: {last_line(worker.log) or 'no output'} ({worker.log})")
        view = find_node(client, node)
        if view is None or view.node.state not in IN_SERVICE or not view.connected:
            return f"waiting for {node} to register"
        if not view.metrics.health:
            return f"waiting for the first heartbeat of {node}"
        app_errors = client.status().app_errors
        if node in app_errors:
            reason = app_errors[node] or f"see {worker.log}"
            removal = f"clusterctl nodes leave {node}"
            advice = f"it keeps trying, so fix the cause, or run `{removal}`"
            raise LocalError(f"{node} has joined, but its app cannot start: {reason}; {advice}")
        if view.node.drain_requested:
            client.nodes.undrain(node)  # A join supersedes an unfinished leave.
            return f"cancelled the drain of {node}"
        if view.node.is_stateless:
            return None
        return _describe_missing_share(client, view)

    elapsed = _wait(pending, timeout_s)
    [view] = client.nodes.list(node_id=node).nodes
    if view.node.is_stateless:
        session.show(view, lambda: f"{node} joined in {elapsed} as a stateless instance")
        return
    load = f"{view.replicas} shards, {view.primaries} as primary ({percent(view.key_share)} of the keys)"
    session.show(view, lambda: f"{node} joined in {elapsed}: {load}, {view.jobs} jobs")
    plan = client.shards.plan_rebalance()
    for refusal in plan.refusals:
        session.say(f"not possible: {refusal}")
    if plan.deferred:
        session.say(f"rebalancing continues later ({'; '.join(plan.deferred)}); see `clusterctl rebalance wait`")
    if plan.paused:
        session.say("rebalancing is paused; run `clusterctl rebalance resume` to move shards to it")


def _describe_missing_share(client: ClusterClient, view: records.NodeView) -> str | None:
    """Describe the shards that a new worker has yet to get. Return None if waiting would bring it no more."""
    node = view.node.id
    plan = client.shards.plan_rebalance()
    moving = sum(move.target == node for move in client.moves.list().moves)
    planned = 0 if plan.paused else sum(move.target == node for move in plan.moves)
    if moving or planned:
        return f"{node} has {view.replicas} shards, {moving} moving, {planned} planned"
    share = band_around(next((load.fair_share for load in plan.loads if load.node_id == node), 0.0))
    if plan.paused or view.replicas >= share.low:
        return None
    # No move is planned for a shard that is moving, or that has just moved, as after the previous worker's join.
    if plan.deferred or plan.running_moves:
        reason = "; ".join([*plan.deferred, *plan.refusals]) or "other moves must finish first"
        return f"{node} has {view.replicas} of its {share.goal} shards; waiting ({reason})"
    return None


def wait_drained(client: ClusterClient, node: str, timeout_s: float, force: bool) -> str:
    """Wait until a worker has no shards, no jobs and (unless forced) no runs. Return a summary."""
    drain = DrainMonitor(client, node, force)
    advice = "the drain continues; repeat the command, or add --force to terminate the runs"
    summary = f"{node} drained in {_wait(drain.left, timeout_s, lambda: f'{drain.left_behind()}; {advice}')}"
    return f"{summary}; {remaining}" if force and (remaining := drain.left_behind()) else summary


def _wait_deregistered(session: Session, config: ClusterConfig, node: str) -> None:
    client = session.client(ClusterClient)

    def pending() -> str | None:
        view = find_node(client, node)
        if view is not None and view.node.state != "left":
            if view.node.state == "down":
                client.nodes.remove(node)  # It exited without deregistering, and it holds no data.
                session.say(f"{node} did not stop cleanly, so it was removed and its certificates are revoked")
            return f"the masters still list {node}"
        return None

    _wait(pending, DEREGISTER_TIMEOUT_S)
    if config.discovery.backend != "consul":
        session.say(f"{node} is deregistered from the masters")
        return
    cluster_id = client.status().cluster_id
    try:
        _deregister_from_consul(config, node, cluster_id=cluster_id)
    except (LocalError, ConfigError) as error:
        # The worker has left all the same. Its entry fails its check, and so expires.
        session.say(f"{node} is deregistered from the masters; Consul may list it for another hour: {error}")
    else:
        session.say(f"{node} is deregistered from the masters and Consul")


def _deregister_from_consul(config: ClusterConfig, node: str, *, cluster_id: str) -> None:
    """Remove the entry of a worker that has crashed, or has stopped in maintenance mode. Raises LocalError."""
    access = load_access(config.discovery.consul, os.environ)

    def is_own(entry: Entry) -> bool:
        return entry.daemon_id == node and entry.cluster_id == cluster_id

    services: Any = consul_get(access, "/v1/agent/services")
    local_entries = [entry for entry in map(parse_service, services.values()) if is_own(entry)]
    for entry in local_entries:
        consul_put(access, f"/v1/agent/service/deregister/{quote(entry.service_id)}")
    if local_entries:
        return
    results: Any = consul_get(access, f"/v1/health/service/{config.discovery.consul.worker_service}")
    remote = next(filter(is_own, parse_health(results)), None)
    if remote is not None:
        # Removing it from the catalog would not last, because its agent would put it back.
        command = f"consul services deregister -id={remote.service_id}"
        raise LocalError(f"it is registered at the agent of node {remote.node}; run `{command}` there")
