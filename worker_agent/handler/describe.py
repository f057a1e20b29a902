"""Describe an app for `clusterctl dev`: `python -m worker_agent.handler.describe MODULE:APP FILE`."""

from __future__ import annotations

import faulthandler
import json
import os
import sys
from pathlib import Path

from coordinator.common.model.errors import ConfigError
from coordinator.fleet.tasks.model import is_internal
from worker_agent.handler.loader import add_app_directory, load_app, skip_breakpoints


def describe(target: str) -> dict[str, object]:
    """Return the fields of `coordinator.local.app.AppSummary`, or {"error": message} if the import fails."""

    add_app_directory(target)
    skip_breakpoints(lambda: f"to debug the import, use `clusterctl run {target} TASK`")
    try:
        app = load_app(target)
    except ConfigError as error:
        return {"error": str(error)}
    handlers = app.handlers
    pools = sorted({each.definition.pool for each in handlers.values()})
    crosses_users = app.webhooks or any(each.definition.cross_user for each in handlers.values())
    tasks = [each.definition for each in handlers.values() if not is_internal(each.definition)]
    return {
        "tasks": {each.name: json.loads(each.arguments_schema) for each in tasks},
        "pools": pools,
        "cross_user_pools": pools if crosses_users else [],
    }


def main(target: str, report: str) -> None:
    """Write the description of an app to the file `report`."""
    faulthandler.enable(all_threads=False)
    Path(report).write_text(json.dumps(describe(target)))  # Not stdout: the app may print.
    os._exit(0)  # Do not wait for threads that the app started.


if __name__ == "__main__":
    main(*sys.argv[1:])
