"""The [llm] table of the command's configuration.

An operator's own file holds the whole table. The file of `clusterctl serve` holds only changes that are not deployed
yet. If it kept them, they would go stale, and later undo a deployment from another machine.
"""

from __future__ import annotations

import json
import os
import sys
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from coordinator.apps.deployments.environment import read_llm, read_llm_table
from coordinator.common.config.document import CONFIG_NAME
from coordinator.common.config.text_files import read_text
from coordinator.common.console.output import echo
from coordinator.common.model.errors import CoordinatorError
from coordinator.local.errors import LocalError
from coordinator.local.machine import MARKER_NAME, Machine, load_config, save_config, without_llm


@dataclass(frozen=True)
class LlmTable:
    """A file's [llm] at the time that a deployment was planned."""

    content: str = field(default="", repr=False)
    """As `Release.llm`; empty if the file says nothing about the models."""
    machine: Machine | None = None
    """Set if the file belongs to a machine that serves the app."""

    @classmethod
    def read(cls, path: Path | None, app: str) -> LlmTable:
        """Read the table for an app. Raises ConfigError."""
        if path is None:
            return cls()
        content = _read_content(path)
        if content and path.name == CONFIG_NAME and path.with_name(MARKER_NAME).exists():
            config = load_config(path.parent)
            if config and any(worker.app == app for worker in config.workers):
                return cls(content, Machine(path.parent, "1"))
        return cls(content)

    def applied_to(self, deployed: str) -> str:
        """Return the next `Release.llm`, given the current one."""
        if self.machine and deployed:
            return json.dumps(_merge(json.loads(deployed), json.loads(self.content)), sort_keys=True)
        # A laptop's configuration often has only addresses. That must not reset the model.
        return self.content or deployed

    def remove_from_machine(self, deployed: str) -> None:
        """Take the table out of a machine's file, now that this `Release.llm` is current. A failure only warns."""
        if self.machine is None:
            return
        path = self.machine.config_path
        try:
            config = load_config(self.machine.directory)
            if config is None or _read_content(path) != self.content:  # A newer edit is for the next deployment.
                return
            _require_owner(path)
            if config.llm.base_url:
                self.machine.save_key_address(read_llm(deployed).base_url)
            save_config(self.machine.directory, without_llm(config))
        except (CoordinatorError, LocalError, OSError) as error:
            echo(f"warning: [llm] stays in {path}, and each deployment from here applies it again: {error}", err=True)
            return
        echo(f"[llm] has moved from {path} into the release; to change an option, add it there and deploy", err=True)


def _read_content(path: Path) -> str:
    return read_llm_table(read_text(path))


def _require_owner(path: Path) -> None:
    """Raise LocalError for another account's file. The service could not read one that root has replaced."""
    if sys.platform != "win32" and path.stat().st_uid != os.geteuid():
        raise LocalError("the file belongs to another account")


def _merge(table: dict[str, Any], changes: dict[str, Any]) -> dict[str, Any]:
    """Apply changes to a table and the tables in it. An empty table returns to the defaults."""
    if not changes:
        return {}
    merged = table | changes
    for name, value in changes.items():
        if isinstance(value, dict) and isinstance(table.get(name), dict):
            merged[name] = _merge(table[name], value)
        elif name == "prices" and value:
            by_model = {price["model"]: price for price in [*table.get(name, []), *value]}
            merged[name] = list(by_model.values())
    return merged
