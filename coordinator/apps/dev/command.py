"""clusterctl dev: run a complete cluster on this machine, or check one end to end."""

from __future__ import annotations

import contextlib
import gzip
import os
import shlex
import shutil
import signal
import sys
import tempfile
import time
import zlib
from collections.abc import Iterator, Sequence
from pathlib import Path

import click

from coordinator.apps.dev import check, quickstart
from coordinator.apps.dev.auto_reload import reloading_on_change
from coordinator.apps.dev.dashboard import background_dashboard, running_dashboard
from coordinator.apps.dev.data_files import DataFiles
from coordinator.apps.dev.demo import tour
from coordinator.apps.dev.stand_in import running_stand_in
from coordinator.apps.dev.terminal import Terminal
from coordinator.apps.threads.links import create_link, offered_tasks
from coordinator.apps.tokens.sign_in import sign_in_link
from coordinator.common.config.document import CONFIG_NAME
from coordinator.common.config.environment import CONFIG_VARIABLE
from coordinator.common.config.loader import load
from coordinator.common.config.text_files import decode_text
from coordinator.common.console.output import echo, join_lines
from coordinator.common.console.session import RunnableGroup, Session, pass_session
from coordinator.common.console.table import paragraph
from coordinator.common.model.errors import CoordinatorError
from coordinator.common.model.extras import check_extra
from coordinator.common.model.options import DAY_S
from coordinator.common.model.scope import Scope
from coordinator.common.rpc.locator import quickstart_config
from coordinator.common.runtime.sources import DATA_FILES_VARIABLE, TERMINAL_VARIABLE
from coordinator.fleet.quotas.policy import describe_user_budget
from coordinator.local.app import EXAMPLE_APP, Schemas, example_commands, inspect_app
from coordinator.local.consul_agent import DEFAULT_PORTS, ConsulAgent
from coordinator.local.daemons import program
from coordinator.local.errors import LocalError, optional
from coordinator.local.local_cluster import LocalCluster, WaitTimeout
from coordinator.local.machine import check_directory_account, load_config

DASHBOARD_PORT = 7100
CHAT_LINK_TTL_S = 7 * DAY_S
KEYS_MIN = 1_000
"""With fewer keys, sampling error alone could fail the balance check."""

_consul_option = click.option("--consul", is_flag=True, help="Also start Consul, from PATH, and use it for discovery.")
_new_directory_option = click.option(
    "--dir", "directory", type=click.Path(path_type=Path), help="Keep the data and logs in this new directory."
)


@click.group(cls=RunnableGroup, invoke_without_command=True, subcommand_metavar="[demo|check]")
@click.option(
    "--app",
    metavar="MODULE:APP",
    help="The app to run; its module may be in the current directory (default: worker.app, or an example agent).",
)
@click.option("--workers", type=click.IntRange(1, 50), help="Number of workers (default: 1, or as many as before).")
@click.option("--full", is_flag=True, help="Start three masters and three workers.")
@click.option(
    "--stand-in",
    "uses_stand_in",
    is_flag=True,
    help="Answer model calls with a local stand-in for OpenAI, Anthropic and Gemini. Needs no key, and uses none.",
)
@_consul_option
@click.option(
    "--dir",
    "directory",
    type=click.Path(readable=False, path_type=Path),  # A later check says how to repair it.
    help="Directory for configuration, data and logs (default: ~/.local/state/coordinator/quickstart).",
)
@pass_session
def dev(
    session: Session,
    app: str | None,
    workers: int | None,
    full: bool,
    uses_stand_in: bool,
    consul: bool,
    directory: Path | None,
) -> None:
    """Run a cluster on this machine until Ctrl-C.

    Prints links that sign you in to the chat page and the dashboard.

    Shows what the app's handlers print, log and raise. Saving one of its Python files reloads it, and keeps all state
    and waiting tasks. After a broken edit, the old code goes on serving.

    Without --full, it has one master and one worker. The next start with the same --dir resumes with the same daemons
    and data, whatever the app. To start afresh, delete that directory.

    Masters listen on ports from 7101 (gRPC), 7151 (Raft) and 7201 (HTTP); workers from 7301 (gRPC), 7351 (peer),
    7401 (HTTP), 7501 (gateway) and 7551 (critical entrance). A cluster in another --dir gets free ports instead, so
    that it can run beside this one. The dashboard uses port 7100, or another if that is taken.

    With --full, shards move without a cooldown. Without --app, it then has fifteen example cron jobs, which do nothing.

    \b
    Examples:
      clusterctl dev --app my_agent:app --workers 5
      clusterctl dev --app my_agent:app --stand-in
    """
    if click.get_current_context().invoked_subcommand:
        return
    # The stand-in starts first, because an app may create its clients when it is imported.
    stand_in = running_stand_in() if uses_stand_in else contextlib.nullcontext("")
    with _running_locally(session), stand_in as stand_in_url:
        _run_cluster(
            _absolute(directory) or quickstart_config().parent,
            app=app,
            workers=workers,
            use_consul=consul,
            is_full=full,
            stand_in_url=stand_in_url,
        )


@dev.command()
@_consul_option
@_new_directory_option
@pass_session
def demo(session: Session, consul: bool, directory: Path | None) -> None:
    """Narrate a five-minute tour of a temporary cluster: loops, scaling, balancing, moves and failover.

    \b
    Examples:
      clusterctl dev demo
    """
    with _running_locally(session):
        _run_demo(_absolute(directory), use_consul=consul)


@dev.command("check")
@_new_directory_option
@click.option(
    "--keys",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    help="User ids to locate, one per line, optionally gzipped (default: generated ids).",
)
@pass_session
def check_cluster(session: Session, directory: Path | None, keys: Path | None) -> int:
    """Test a temporary cluster on free ports, then exit with 0 or 1.

    \b
    Examples:
      clusterctl dev check
    """
    with _running_locally(session):
        return 0 if _run_check(_absolute(directory), _read_keys(keys)) else 1


def _absolute(directory: Path | None) -> Path | None:
    return directory.expanduser().absolute() if directory else None


@contextlib.contextmanager
def _running_locally(session: Session) -> Iterator[None]:
    """Prepare this process to run a cluster, and report the system's errors in one line."""
    check_extra("server", "a local cluster")
    if session.config_path or session.addresses:
        raise click.UsageError("dev creates its own cluster; use --dir instead of --config or --address")
    for number in stop_signals():
        signal.signal(number, signal.default_int_handler)
    try:
        yield
    except WaitTimeout as error:
        raise LocalError(str(error)) from None
    except OSError as error:
        raise LocalError(f"{error}; choose another directory with --dir" if error.filename else str(error)) from None


def stop_signals() -> list[int]:
    """Return the signals that stop the cluster. SIGHUP stays ignored under nohup."""
    if sys.platform != "win32" and signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:
        return [signal.SIGINT, signal.SIGTERM, signal.SIGHUP]
    return [signal.SIGINT, signal.SIGTERM]


def stop_cluster(cluster: LocalCluster) -> None:
    """Stop the daemons. Raises LocalError if one had to be killed, unless that would hide the error being raised."""
    # An interrupted shutdown would leave daemons behind that hold the ports.
    for number in stop_signals():
        signal.signal(number, signal.SIG_IGN)
    if (killed := cluster.stop()) and sys.exception() is None:
        raise LocalError(f"killed {', '.join(killed)} after the stop timed out; see the logs")


def _run_cluster(
    directory: Path,
    *,
    app: str | None,
    workers: int | None,
    use_consul: bool,
    is_full: bool,
    stand_in_url: str,
) -> None:
    check_directory_account(directory, quickstart.MARKER_NAME)
    saved = load_config(directory, quickstart.MARKER_NAME)
    if is_full and saved and len(saved.masters) == 1:
        raise LocalError(
            f"--full needs three masters, but the cluster in {directory} has one; "
            "delete that directory to start afresh, or choose another with --dir"
        )
    count = workers or (len(saved.workers) if saved else 3 if is_full else 1)
    worker_ids = [f"w{number}" for number in range(1, count + 1)]
    consul = _own_consul(directory, DEFAULT_PORTS) if use_consul else None
    has_standard_ports = directory.resolve() == quickstart_config().parent.resolve()
    config = saved or quickstart.default_config(is_full=is_full, has_standard_ports=has_standard_ports)
    config = quickstart.with_workers(config, count, has_standard_ports=has_standard_ports)
    config = quickstart.with_discovery(config, consul.address if consul else None)
    if is_full and not saved and not app:
        config = quickstart.with_example_jobs(config)
    app = app or config.worker.app or EXAMPLE_APP
    tasks, _, cross_user_pools = inspect_app(app)
    config = quickstart.with_cross_user_instances(config, cross_user_pools)
    quickstart.check_not_in_use(directory, config, [*(master.id for master in config.masters), *worker_ids])
    if config != saved:
        quickstart.save_directory(directory, config)
    echo(f"{'resuming' if saved else 'starting'} {len(config.masters)} master(s) and {count} worker(s) in {directory}")
    config = load(directory / CONFIG_NAME)  # With environment overrides, as the daemons see it.
    with (
        consul or contextlib.nullcontext(),
        LocalCluster(directory, existing=config) as cluster,
        contextlib.closing(Terminal(cluster)) as terminal,
        contextlib.closing(DataFiles()) as data_files,
    ):
        for worker_id in worker_ids:  # Not saved, because the next start may be from another directory.
            cluster.process(worker_id).arguments = ("--app", app)
        os.environ["CLUSTER__WORKER__APP"] = app  # The masters need it for a pool that none of these workers serves.
        os.environ[TERMINAL_VARIABLE] = terminal.endpoint
        os.environ[DATA_FILES_VARIABLE] = data_files.endpoint
        try:
            cluster.start([*cluster.master_ids, *worker_ids])
            client = cluster.client(timeout_s=2.0)  # Short, so that a daemon's exit is noticed soon.
            quickstart.wait_serving(cluster, client, worker_ids)
            with optional("see `clusterctl status`"):
                echo(_summary(cluster, worker_ids, consul=consul, app=app, tasks=tasks, stand_in_url=stand_in_url))
            _develop(cluster, worker_ids, data_files=data_files, terminal=terminal)
        except KeyboardInterrupt:
            echo(join_lines("", "stopping"))
        finally:
            stop_cluster(cluster)
    echo(f"stopped; the data remains in {directory}")


def _own_consul(directory: Path, ports: Sequence[int] = ()) -> ConsulAgent:
    # The daemons must use this agent, not the one that the shell is set up for.
    for name in [name for name in os.environ if name.startswith("CONSUL_")]:
        del os.environ[name]
    return ConsulAgent(directory / "consul", ports=ports)


def _run_demo(directory: Path | None, *, use_consul: bool) -> None:
    """Run the tour on free ports. Its cluster must be new, because the tour changes it."""
    if directory and directory.exists() and any(directory.iterdir()):
        raise LocalError(f"{directory} is not empty; the demo needs a new directory")
    advice = f"see {directory / 'logs'}" if directory else "run with --dir DIR to keep the logs"
    with contextlib.ExitStack() as stack:
        directory = directory or Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="coordinator-demo-")))
        echo(f"starting three masters and three workers in {directory}")
        consul = stack.enter_context(_own_consul(directory)) if use_consul else None
        address = consul.address if consul else None
        cluster = LocalCluster(directory, change=lambda new: quickstart.with_discovery(tour.configure(new), address))
        stack.enter_context(cluster)
        try:
            _show_demo(cluster, consul)
        except KeyboardInterrupt:
            echo(join_lines("", "stopping"))
        except (LocalError, WaitTimeout, CoordinatorError) as error:
            raise LocalError(f"the demo failed: {error}; {advice}") from None
        finally:
            stop_cluster(cluster)


def _show_demo(cluster: LocalCluster, consul: ConsulAgent | None) -> None:
    cluster.start()
    client = cluster.client()
    quickstart.wait_serving(cluster, client, cluster.worker_ids)
    with running_dashboard(cluster, DASHBOARD_PORT) as address:
        echo(f"Dashboard: {sign_in_link(client.tokens, address)} (signs you in once, within 15 minutes)")
        if consul:
            echo(f"Consul:    {consul.ui_url} (the masters and workers, with their health checks)")
        echo(f"Commands:  {_clusterctl(cluster)} status")
        tour.Tour(cluster, f"http://{address}", say=echo).run()
        echo(join_lines("", "The tour is over, and the cluster is yours to explore. Ctrl-C stops everything."))
        while True:
            time.sleep(60)


def _develop(cluster: LocalCluster, worker_ids: Sequence[str], *, data_files: DataFiles, terminal: Terminal) -> None:
    """Show the app's output and reload it, until interrupted."""
    with background_dashboard(cluster, DASHBOARD_PORT, say=terminal.say), contextlib.ExitStack() as stack:
        stack.callback(terminal.mute)  # Nothing prints any more, and the dashboard's thread must not wait for that.
        with optional("saving a file has no effect until you start this command again"):
            stack.enter_context(reloading_on_change(cluster, worker_ids, data_files=data_files, terminal=terminal))
        terminal.run()


def _summary(
    cluster: LocalCluster,
    worker_ids: Sequence[str],
    *,
    consul: ConsulAgent | None,
    app: str,
    tasks: Schemas,
    stand_in_url: str,
) -> str:
    instance = cluster.client().tasks.catalog().instances[worker_ids[0]]
    gateway = f"{'https' if instance.gateway_tls else 'http'}://{instance.gateway_address}"
    chat_link = _chat_link(cluster, gateway, tasks) if instance.gateway_address else ""
    examples = [*example_commands(tasks), "scale status" if cluster.config.scaling.pools else "status"]
    command = _clusterctl(cluster)
    user_limits = cluster.client().quotas.usage().accounts[0].limits
    return join_lines(
        f"The cluster is running {app} (tasks: {', '.join(tasks)}).",
        *([f"  chat       {chat_link} (signs you in as ann)"] if chat_link else []),
        "  dashboard  starting; its sign-in link follows",
        *([f"  gateway    {gateway}/v1/tasks (for programs, with a token)"] if instance.gateway_address else []),
        *([f"  Consul     {consul.ui_url}"] if consul else []),
        *([f"  models     {stand_in_url} (a stand-in, which only repeats what it is told)"] if stand_in_url else []),
        f"  budget     {describe_user_budget(user_limits)}",
        "",
        "Try, in another terminal:",
        *(f"  {command} {example}" for example in examples),
        "",
        "Saving a file reloads the app. Ctrl-C stops everything.",
    )


def _chat_link(cluster: LocalCluster, gateway_url: str, tasks: Schemas) -> str:
    """Return a link to the chat page, or "" if no task of the app takes a message."""
    client = cluster.client()
    catalog = client.tasks.catalog()
    offered = offered_tasks(catalog, Scope(tasks=frozenset(tasks)))
    if not offered:
        return ""
    in_threads = [name for name in offered if catalog.tasks[name].is_serial_in_thread]
    return create_link(client.tokens, gateway_url, user="ann", tasks=in_threads or offered, ttl_s=CHAT_LINK_TTL_S).url


def _clusterctl(cluster: LocalCluster) -> str:
    """Return the shortest command that reaches the cluster from a new terminal, which has no active environment."""
    path = str(program("clusterctl"))
    is_in_environment = sys.prefix != sys.base_prefix or "CONDA_PREFIX" in os.environ
    parts = [path if is_in_environment or shutil.which("clusterctl") != path else "clusterctl"]
    may_find_another = os.path.exists(CONFIG_NAME) or {CONFIG_VARIABLE, "XDG_STATE_HOME"} & os.environ.keys()
    if may_find_another or cluster.config_path != quickstart_config():
        parts += ["--config", str(cluster.config_path)]
    command = shlex.join(parts)
    return f"& {command}" if sys.platform == "win32" else command  # PowerShell needs it before a quoted program.


def _read_keys(path: Path | None) -> list[str]:
    if path is None:
        return [f"user-{number}" for number in range(100_000)]
    try:
        content = gzip.decompress(path.read_bytes()) if path.suffix == ".gz" else path.read_bytes()
        keys = list(dict.fromkeys(filter(None, decode_text(content, str(path)).splitlines())))
    except (OSError, EOFError, zlib.error) as error:
        raise LocalError(f"cannot read keys from {path}: {error}") from None
    if len(keys) < KEYS_MIN:
        raise LocalError(f"{path} has {len(keys)} distinct keys; the check needs at least {KEYS_MIN}")
    return keys


def _run_check(directory: Path | None, keys: Sequence[str]) -> bool:
    """Run the steps up to the first failure, print their results, and return whether all passed."""
    if directory and directory.exists() and any(directory.iterdir()):
        raise LocalError(f"{directory} is not empty; the check needs a new directory")
    started_s, passed = time.monotonic(), 0
    with (
        tempfile.TemporaryDirectory(prefix="coordinator-check-") as scratch,
        LocalCluster(directory or Path(scratch), change=check.configure) as cluster,
    ):
        run = check.EndToEndCheck(cluster, keys)
        for title, step in check.STEPS.items():
            step_started_s = time.monotonic()
            try:
                result, details = "passed", step(run).splitlines()
            except (LocalError, WaitTimeout, CoordinatorError) as error:
                result, details = "FAILED", [str(error), *cluster.exited()]
                details.append(f"see {directory / 'logs'}" if directory else "run with --dir DIR to keep the logs")
            echo(f"{result}  {title:<84} {time.monotonic() - step_started_s:5.1f} s")
            echo(join_lines(*(paragraph(line, " " * 8) for line in details)))
            if result == "FAILED":
                break
            passed += 1
        stop_cluster(cluster)
    echo(join_lines("", paragraph(f"settings changed for the check: {check.changed_settings(cluster.config)}")))
    echo(f"{passed} of {len(check.STEPS)} steps passed in {time.monotonic() - started_s:.0f} s")
    return passed == len(check.STEPS)
