"""Describe an app for `clusterctl dev`: `python -m worker_agent.tasks.executor.describe MODULE:APP FILE CONFIG`."""

from __future__ import annotations

import faulthandler
import json
import os
import sys
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from coordinator.common.config.loader import load
from coordinator.common.config.settings import ClusterConfig, SecuritySettings
from coordinator.common.model.errors import ConfigError
from coordinator.common.rpc.locator import state_directory
from worker_agent.process.confinement.plan import plan_confinement
from worker_agent.process.environment import without_secrets


def describe(target: str) -> dict[str, object]:
    """Return the fields of `coordinator.dev.app.AppSummary`, or {"error": message} if the import fails."""
    from worker_agent.sdk.loader import add_app_directory, load_app, skip_breakpoints  # Slow, so after the restart.

    add_app_directory(target)
    skip_breakpoints(lambda: f"to debug the import, use `clusterctl run {target} TASK`")
    try:
        app = load_app(target)
    except ConfigError as error:
        return {"error": str(error)}
    handlers = app.handlers
    pools = sorted({each.definition.pool for each in handlers.values()})
    crosses_users = app.webhooks or any(each.definition.cross_user for each in handlers.values())
    return {
        "tasks": {name: json.loads(each.definition.arguments_schema) for name, each in handlers.items()},
        "cross_user_pools": pools if crosses_users else [],
    }


def restart_confined(target: str, report: str, config_path: str) -> None:
    """Replace this process by a confined one that gets no CONFIG. Return if this platform confines nothing."""
    source = Path(config_path) if config_path else None
    default = str(state_directory())  # "data" and "certificates" could be the app's own directories.
    config = ClusterConfig(data_directory=default, security=SecuritySettings(directory=default))
    with suppress(ConfigError):  # A new cluster has no files yet.
        config = load(source) if source else config
    confinement = plan_confinement(config, replace(config.worker, app=target), source, None)
    if confinement.options:
        command = confinement.wrap([sys.executable, "-P", "-m", __spec__.name, target, report])
        os.execve(command[0], command, without_secrets() | dict(confinement.variables))


def main(target: str, report: str, config_path: str | None = None) -> None:
    """Write the description of an app to the file `report`."""
    if config_path is not None:
        restart_confined(target, report, config_path)
    faulthandler.enable(all_threads=False)
    Path(report).write_text(json.dumps(describe(target)))  # Not stdout: the app may print.
    os._exit(0)  # Do not wait for threads that the app started.


if __name__ == "__main__":
    main(*sys.argv[1:])
