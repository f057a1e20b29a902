"""The `coordinator` command, which runs one master until it receives a signal.

Exit status: 0 after a clean shutdown or removal, 1 after a fatal error (on standard error), 2 for a usage error.
"""

from __future__ import annotations

import asyncio
import gc
import logging
import os
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path

import click

from coordinator.common.config.env_file import load_env_file
from coordinator.common.config.loader import find_daemon_config, load, master_settings, worker_settings
from coordinator.common.config.machine_files import MachineFiles
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.model.errors import CoordinatorError, MasterRemoved
from coordinator.common.runtime import logs
from coordinator.common.runtime.build import build_version, version_option
from coordinator.common.runtime.data_format import check_daemon_directory
from coordinator.common.runtime.entry_point import fail, new_event_loop, on_stop_signal
from coordinator.common.runtime.files import named_working_directory
from coordinator.common.runtime.heap import collect_when_due, shorten_collections
from coordinator.common.runtime.open_files import raise_open_file_limit
from coordinator.common.runtime.reload import Reloader
from coordinator.common.runtime.stopping import withdraw_stop

_log = logging.getLogger(__name__)


@click.command(context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100})
@click.option(
    "--config",
    "config_path",
    type=click.Path(dir_okay=False, path_type=Path),
    help="Configuration file. Defaults to $CLUSTER_CONFIG, then ./cluster.toml, then CLUSTER__* variables alone.",
)
@click.option(
    "--id",
    "master_id",
    required=True,
    envvar="COORDINATOR_ID",
    show_envvar=True,
    help="This master's id in the configuration, for example m1.",
)
@click.option(
    "--env-file",
    "env_path",
    type=click.Path(dir_okay=False, path_type=Path),
    envvar="COORDINATOR_ENV_FILE",
    show_envvar=True,
    help="File of NAME=value lines, which override the environment. Local instances read it themselves.",
)
@click.option(
    "--worker",
    "worker_id",
    default="",
    metavar="ID",
    envvar="COORDINATOR_WORKER",
    show_envvar=True,
    help="The worker on this machine. Local instances listen only on interfaces that it listens on.",
)
@version_option("coordinator")
def main(config_path: Path | None, master_id: str, env_path: Path | None, worker_id: str) -> None:
    """Run one master of a cluster. The masters (usually three or five) replicate state with Raft.

    SIGTERM or Ctrl-C starts a clean shutdown, in which a leader first transfers leadership. A second signal exits
    immediately. SIGHUP reloads the certificates, the Consul token and the log level.
    """
    try:
        env_file = load_env_file(env_path) if env_path else None
        config_path = find_daemon_config(config_path)
        config = load(config_path)
        master_settings(config, master_id)
        if worker_id:
            worker_settings(config, worker_id)
        named_path = Path(named_working_directory(), config_path) if config_path else None
        machine = MachineFiles(named_path, env_file, worker_id)
        logs.configure(config.logging, master_id)
        raise_open_file_limit()
        build_version()  # Reads files, so not on the event loop.
        # The lock checks it too, but only after the next line.
        check_daemon_directory(Path(config.data_directory, master_id))
        withdraw_stop(Path(config.data_directory))
        with asyncio.Runner(loop_factory=new_event_loop) as runner:
            runner.run(_run(config, master_id, partial(load, config_path), machine=machine))
            _exit_process()
    except MasterRemoved as removal:
        _log.info("%s", removal)
    except (CoordinatorError, OSError) as error:
        fail("coordinator", str(error))
    except Exception as error:
        _log.critical("internal error", exc_info=error)
        fail("coordinator", f"internal error: {type(error).__name__}: {error}")


async def _run(
    config: ClusterConfig, master_id: str, load_config: Callable[[], ClusterConfig], *, machine: MachineFiles
) -> None:
    """Run the master until a signal or a fatal error."""
    reloader = Reloader(load_config)
    # Imported here: `--version`, `--help` and a faulty configuration should not wait for gRPC.
    from coordinator.core.serving import check_libraries
    from coordinator.server.daemon import MasterDaemon

    check_libraries(config)
    stop_requested = asyncio.Event()
    on_stop_signal(lambda _: stop_requested.set())
    master = MasterDaemon(config, master_id, machine=machine)
    await master.start()
    gc.collect()
    gc.freeze()
    shorten_collections()
    # A leader must always send heartbeats. With 65,536 cached results, a full collection takes about 0.3 s.
    collecting = asyncio.create_task(collect_when_due(may_pause=lambda: not master.leads))
    reloading = asyncio.create_task(reloader.run(master.reload))
    failed = asyncio.create_task(master.wait_failed())
    signalled = asyncio.create_task(stop_requested.wait())
    try:
        await asyncio.wait({failed, signalled}, return_when=asyncio.FIRST_COMPLETED)
        _log.info("stopping")
    finally:
        signalled.cancel()
        reloading.cancel()
        collecting.cancel()
        await master.stop()
    if failed.done():
        await failed
    failed.cancel()


def _exit_process() -> None:
    """Exit without interpreter cleanup. Everything is already flushed and closed.

    Deallocating the state would delay a restart by 1.2 s with 65,536 cached results.
    """
    logging.shutdown()
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(0)


if __name__ == "__main__":
    main()
