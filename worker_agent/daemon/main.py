"""The `worker-agent` command.

Exits with 0 after a graceful shutdown or when the masters permanently end the session, 1 on failure, and 2 on a usage
error. The first SIGTERM or SIGINT starts a graceful shutdown; a second one exits immediately.
"""

from __future__ import annotations

import asyncio
import logging
import os
import threading
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from coordinator.common.config.env_file import EnvironmentFile, load_env_file, read_env_file
from coordinator.common.config.machine_share import MachineShare
from coordinator.common.console.options import TOKEN_WITHOUT_JOIN, join_token_option
from coordinator.common.model.errors import ConfigError, CoordinatorError
from coordinator.common.model.extras import check_extra
from coordinator.common.runtime import logs
from coordinator.common.runtime.background import BackgroundTasks
from coordinator.common.runtime.build import build_version, version_option
from coordinator.common.runtime.entry_point import fail, new_event_loop, on_stop_signal
from coordinator.common.runtime.files import named_working_directory
from coordinator.common.runtime.heap import (
    collect_when_due,
    import_in_thread,
    shorten_collections,
    trim_periodically,
    without_garbage_collection,
)
from coordinator.common.runtime.open_files import raise_open_file_limit
from coordinator.common.runtime.reload import Reloader
from coordinator.common.runtime.stalls import StallMonitor
from coordinator.common.runtime.threads import in_thread
from worker_agent.base.process.environment import is_secret
from worker_agent.base.process.priority import lower_own_session_until, lower_priority

if TYPE_CHECKING:  # An instance lowers its priority before it imports much.
    from coordinator.common.config.settings import ClusterConfig, WorkerSettings
    from worker_agent.cluster.session.interface import End
    from worker_agent.daemon.agent import WorkerAgent

EXIT_TIMEOUT_S = 3.0
"""How long remaining threads may run after the agent has stopped."""

_LoadConfig = Callable[[Mapping[str, str]], "ClusterConfig"]
_log = logging.getLogger(__name__)


def _option(flag: str, *names: str, **attributes: Any) -> Callable[[Callable[..., None]], Callable[..., None]]:
    """Declare an option that can also be set with the variable WORKER_AGENT_<FLAG>."""
    return click.option(flag, *names, envvar=f"WORKER_AGENT_{flag[2:].upper()}", show_envvar=True, **attributes)


def _load_env_file(_context: click.Context, _parameter: click.Parameter, path: Path | None) -> EnvironmentFile | None:
    try:
        return load_env_file(path) if path else None
    except ConfigError as error:
        fail("worker-agent", str(error))


@click.command(context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100})
@click.option(
    "--config",
    "config_path",
    type=click.Path(dir_okay=False, path_type=Path),
    help="Configuration file. Defaults to $CLUSTER_CONFIG, then ./cluster.toml, then CLUSTER__* variables alone.",
)
@click.option(
    "--env-file",
    type=click.Path(dir_okay=False, path_type=Path),
    is_eager=True,  # The file may set the variables of the other options.
    callback=_load_env_file,
    help="File of NAME=value lines, which override the environment. A deployment reads it again for the app.",
)
@_option("--id", "worker_id", required=True, help="Name of this worker, for example w1.")
@_option("--join", metavar="HOST:PORT,...", help="HTTP address of one or more masters. Replaces --config.")
@join_token_option("a join token, which only the first start needs")
@_option(
    "--dir",
    "directory",
    type=click.Path(file_okay=False, readable=False, path_type=Path),  # A later check says how to repair it.
    help="With --join: where to keep the key and data (default: ~/.local/state/coordinator/workers/ID).",
)
@_option("--local", "local_record", type=click.Path(path_type=Path), hidden=True)  # Set by the local provisioner.
@click.option("--share", type=MachineShare.decode, hidden=True)  # Set by `clusterctl serve`.
@_option("--app", default="", metavar="MODULE:APP", help="Run this application's tasks. Overrides worker.app.")
@_option("--pool", "pools", multiple=True, metavar="NAME", help="Serve only this pool of the app. Repeatable.")
@_option("--stateless", is_flag=True, help="Only run tasks, and take no shards or cron jobs.")
@click.option(
    "--accept-cluster",
    default="",
    metavar="CLUSTER_ID",
    help=(
        "Join this cluster even though the local data belongs to another. Pass it once after a restore, which prints "
        "the ID. Shards that the restored masters do not assign here are not served; their files are kept in "
        "shards/before-CLUSTER_ID."
    ),
)
@version_option("worker-agent")
def main(
    config_path: Path | None,
    env_file: EnvironmentFile | None,
    worker_id: str,
    join: str | None,
    token: str,
    directory: Path | None,
    local_record: Path | None,
    share: MachineShare | None,
    app: str,
    pools: tuple[str, ...],
    stateless: bool,
    accept_cluster: str,
) -> None:
    """Run a worker.

    The worker discovers the masters, keeps a session with the leader, and runs the shards and jobs assigned to it. A
    worker that is not listed in the configuration uses the [worker] settings. It stores its files in DATA_DIRECTORY/ID.

    With --join and a token from `clusterctl nodes tokens create`, it needs no files. It obtains its certificate and
    configuration from the masters. The token fixes its role, pools, labels, weight and zone.

    SIGTERM or Ctrl-C starts a graceful shutdown. A second signal exits immediately. SIGHUP reloads the certificates,
    the Consul token and the log level.
    """
    if join and config_path:
        raise click.UsageError("--join gets the configuration from the masters; omit --config")
    if token and not join:
        raise click.UsageError(TOKEN_WITHOUT_JOIN)
    if directory and not join:
        raise click.UsageError("--dir requires --join")
    if token and env_file:
        # The file was loaded first. Its copy of the environment, which the app gets, is from before the erasure.
        env_file.inherited = {name: value for name, value in env_file.inherited.items() if token.strip() not in value}
    if stateless:
        lower_priority()
    with without_garbage_collection():
        from coordinator.common.config.loader import find_daemon_config, load, worker_settings

    config_path = find_daemon_config(config_path)
    try:
        if share:
            _take_share(share)
        if join and local_record:
            load_config, env_file = _join_locally(
                local_record, worker_id, partial(_join, join, token, worker_id, directory)
            )
            config = load_config(os.environ)
        elif join:
            config = _join(join, token, worker_id, directory)
            load_config = partial(_join, join, "", worker_id, directory)
        else:
            config = load(config_path)
            # A deployment may replace the working directory, so a relative path would lead into the old one.
            named_path = Path(named_working_directory(), config_path) if config_path else None
            load_config = partial(load, named_path)
        settings = worker_settings(config, share.first_worker_id if share else worker_id)
        settings = replace(
            settings, app=app or settings.app, pools=pools or settings.pools, stateless=stateless or settings.stateless
        )
        if settings.app:
            check_extra("worker", f"running the app {settings.app}")
        logs.configure(config.logging, worker_id)
        # Hide only a file with the worker's own secrets. Any other may be the `.env` that the app itself loads.
        if env_file and any(is_secret(name) for name in read_env_file(env_file.path)):
            settings = replace(settings, hidden_paths=(*settings.hidden_paths, str(env_file.path)))
        settings = _with_certified_constraints(config, settings)
        if settings.stateless:  # The configuration or the certificate can say so too.
            lower_priority()
        if share:
            settings = share.settings(worker_id, first=settings)
        raise_open_file_limit()
        source = Path(config.data_directory).with_name("join.json") if join else config_path
        running = _run_agent(config, settings, accept_cluster, load_config, source, env_file, share=share)
        end = asyncio.run(running, loop_factory=new_event_loop)
    except (CoordinatorError, OSError) as error:
        fail("worker-agent", str(error))
    except Exception as error:
        _log.critical("internal error", exc_info=error)
        fail("worker-agent", f"internal error: {type(error).__name__}: {error}")
    if end.exit_status != 0:
        fail("worker-agent", end.reason)
    _log.info("worker %s ended: %s", worker_id, end.reason)


def _take_share(share: MachineShare) -> None:
    from worker_agent.base.process.cgroup_limits import divide_limits

    divide_limits(share.worker_count)
    for descriptor in (*share.gateway_descriptors, *share.critical_descriptors):
        os.set_inheritable(descriptor, False)  # Or a handler could accept the callers' connections.


def _join(
    addresses: str, token: str, worker_id: str, directory: Path | None, environment: Mapping[str, str] = os.environ
) -> ClusterConfig:
    from coordinator.common.rpc.locator import state_directory
    from coordinator.features.auth.enrolment.join import join_cluster

    directory = directory or state_directory() / "workers" / worker_id
    return join_cluster(addresses, token, worker_id, directory, environment=environment)


def _join_locally(record: Path, worker_id: str, join: _LoadConfig) -> tuple[_LoadConfig, EnvironmentFile | None]:
    """Join as an instance on a master's machine. Return what reads its configuration, and its environment file."""
    from coordinator.common.config.loader import load
    from coordinator.features.auth.enrolment.local_instance import LocalInstance
    from worker_agent.base.process.confinement.policy import secrets_of_worker

    instance = LocalInstance.read(record)
    env_file = load_env_file(instance.env_path, instance.fixed_names) if instance.env_path else None
    joined = join(instance.pool_overrides(os.environ))
    # The instance's own configuration names neither the machine's keys nor the secret files of its cron jobs.
    hidden_paths = secrets_of_worker(load(instance.config_path), joined.worker, instance.config_path)
    joined = replace(joined, worker=replace(joined.worker, hidden_paths=tuple(hidden_paths)))
    return partial(instance.load_config, worker_id, joined), env_file


def _with_certified_constraints(config: ClusterConfig, settings: WorkerSettings) -> WorkerSettings:
    """Apply the constraints in the worker's certificate. Raises Forbidden if its settings contradict them."""
    from coordinator.common.tls.certificates import Role
    from coordinator.common.tls.constraints import adopt_constraints, allows_gateway
    from coordinator.common.tls.credentials import PLAINTEXT, daemon_credentials

    if config.security.mode == PLAINTEXT or not (credentials := daemon_credentials(config, Role.WORKER, settings.id)):
        return settings
    if (constraints := credentials.loaded.leaf.constraints) is not None:
        if settings.app and settings.gateway_address and not allows_gateway(constraints):
            _log.info("this instance serves no HTTP gateway; for one, get a join token or certificate with --gateway")
        return adopt_constraints(settings, constraints)
    if settings.stateless:
        _log.warning("this stateless worker's certificate can reach all user state; issue one with --role instance")
    return settings


async def _run_agent(
    config: ClusterConfig,
    settings: WorkerSettings,
    accept_cluster: str,
    load_config: _LoadConfig,
    source: Path | None,
    env_file: EnvironmentFile | None,
    *,
    share: MachineShare | None,
) -> End:
    reloader = Reloader(partial(load_config, os.environ))
    shorten_collections()
    ready = asyncio.Event()
    background = BackgroundTasks()
    if settings.stateless:
        background.spawn(lower_own_session_until(ready))
        await asyncio.sleep(0)  # The imports that follow block the loop.
    # Imported late so that `--version`, `--help` and configuration errors do not wait for gRPC to load.
    with without_garbage_collection():
        from worker_agent.daemon.foundation import open_foundation

    stop_signal: asyncio.Future[str] = asyncio.get_running_loop().create_future()
    on_stop_signal(stop_signal.set_result)
    async with open_foundation(
        config, settings, share=share, config_source=source, env_file=env_file, load_config=load_config
    ) as foundation:
        # Meanwhile, another process imports the app.
        await import_in_thread("worker_agent.daemon.agent")
        await in_thread(build_version)
        from worker_agent.daemon.agent import create_agent

        agent = await create_agent(foundation, accepted_cluster_id=accept_cluster, ready=ready)
        stop_signal.add_done_callback(lambda done: _stop(agent, signal_name=done.result()))
        end = await _supervise(agent, reloader, config=config, settings=settings)
    _schedule_forced_exit(end)
    return end


def _stop(agent: WorkerAgent, *, signal_name: str) -> None:
    agent.request_stop(f"received {signal_name}", is_hurried=signal_name == "SIGINT")


async def _supervise(agent: WorkerAgent, reloader: Reloader, *, config: ClusterConfig, settings: WorkerSettings) -> End:
    """Run the agent, along with what concerns the whole process: reloads and its memory."""
    background = [asyncio.create_task(reloader.run(agent.reload)), asyncio.create_task(collect_when_due())]
    if not settings.stateless:
        background.append(asyncio.create_task(trim_periodically()))
    with StallMonitor(config.session.for_worker(settings.stateless).suspect_s / 3):
        end = await agent.run()
    for task in background:
        task.cancel()
    return end


def _schedule_forced_exit(end: End) -> None:
    """Force an exit after a timeout. Python joins all threads at exit, including hung ones."""

    def force_exit() -> None:
        _log.warning("%s; background threads did not finish within %g s, exiting anyway", end.reason, EXIT_TIMEOUT_S)
        logging.shutdown()
        os._exit(end.exit_status)

    timer = threading.Timer(EXIT_TIMEOUT_S, force_exit)
    timer.daemon = True
    timer.start()
