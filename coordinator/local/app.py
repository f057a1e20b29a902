"""Inspect the app that `clusterctl dev` runs."""

from __future__ import annotations

import json
import shlex
import subprocess
import sys
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

from coordinator.local.errors import LocalError

EXAMPLE_APP = "worker_agent.examples.agent:app"

Schemas = Mapping[str, Mapping[str, Any]]
"""The JSON Schema of each task's arguments, by task name."""

_SAMPLES = {"string": "hi", "integer": 1, "number": 1, "boolean": True, "array": []}


class AppSummary(NamedTuple):
    """What an app defines."""

    tasks: Schemas
    pools: list[str]
    cross_user_pools: list[str]
    """The pools that may run or submit a task with `cross_user=True`: all of them, if the app has one."""


def inspect_app(app: str) -> AppSummary:
    """Import the app in a child process and return its tasks. The catalog would also list those of earlier apps.

    Raises:
        LocalError: The import failed. The message names the file and line.
    """
    with tempfile.TemporaryDirectory() as scratch:
        report = Path(scratch, "app.json")
        command = [sys.executable, "-P", "-m", "worker_agent.handler.describe", app, str(report)]
        status = subprocess.call(command, stdin=subprocess.DEVNULL)
        if not report.exists():
            raise LocalError(f"cannot load app {app}: the import exited with status {status}")
        found = json.loads(report.read_bytes())
    if "error" in found:
        raise LocalError(found["error"])
    return AppSummary(**found)


def example_commands(tasks: Schemas) -> list[str]:
    """Return clusterctl arguments that call the app: its first task that accepts placeholders, and a conversation."""
    import jsonschema_rs  # In an extra, which `clusterctl nodes` does not need.

    commands = ["tasks catalog"]
    for name, schema in tasks.items():
        if jsonschema_rs.is_valid(dict(schema), arguments := example_arguments(schema), validate_formats=True):
            commands = [
                shlex.join(["tasks", "submit", name, "--user", "ann", "--args", json.dumps(arguments), "--wait"])
            ]
            break
    chats = (
        name
        for name, schema in tasks.items()
        if schema.get("required") == ["message"] and example_arguments(schema) == {"message": "hi"}
    )
    return commands + [f"chat {name} --user ann" for name in chats][:1]


def example_arguments(schema: Mapping[str, Any]) -> dict[str, object]:
    """Return placeholder values for the required arguments of a task."""
    required = {key: schema["properties"][key] for key in schema.get("required", ())}
    return {key: (part.get("enum") or [_SAMPLES.get(str(part.get("type")), {})])[0] for key, part in required.items()}
