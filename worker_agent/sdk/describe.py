"""Describe an app for `clusterctl dev`: `python -m worker_agent.sdk.describe MODULE:APP FILE`."""

from __future__ import annotations

import faulthandler
import json
import os
import sys
from pathlib import Path

from coordinator.common.model.errors import ConfigError
from worker_agent.sdk.loader import load_app


def describe(target: str) -> dict[str, object]:
    """Return {"tasks": {name: arguments schema}}, or {"error": message} if the import fails."""
    try:
        handlers = load_app(target).handlers
    except ConfigError as error:
        return {"error": str(error)}
    return {"tasks": {name: json.loads(each.definition.arguments_schema) for name, each in handlers.items()}}


if __name__ == "__main__":
    faulthandler.enable(all_threads=False)
    sys.path.insert(0, os.getcwd())
    Path(sys.argv[2]).write_text(json.dumps(describe(sys.argv[1])))  # Not stdout: the app may print.
    os._exit(0)  # Do not wait for threads that the app started.
