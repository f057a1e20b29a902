"""Build the file for a bug report.

Nothing is searched for secrets. Numbers and flags are copied, and text is left out unless this module names its field,
so a new field or option is private by default. Logs, the app's errors and the status's problems can quote users.
"""

from __future__ import annotations

import json
import os
import platform
from collections.abc import Sequence
from dataclasses import asdict, fields
from importlib import metadata
from pathlib import Path
from typing import Any

from coordinator.api import records
from coordinator.cli.diagnosis.checks import Finding
from coordinator.cli.diagnosis.survey import Survey
from coordinator.common.config.schema import list_options
from coordinator.common.model.errors import CoordinatorError

WITHHELD = "(set)"
SECRET_NUMBERS = ("hash_seed",)


def build_report(survey: Survey, findings: Sequence[Finding]) -> dict[str, Any]:
    """Return the report, ready to be written as JSON."""
    workers = [
        _figures(view) | _figures(view.node, "id", "version", "state") | _figures(view.metrics, "health")
        for view in survey.nodes
    ]
    return {
        "time_unix_ms": survey.now_ms,
        "client": {
            "version": survey.client_version,
            "python": platform.python_version(),
            "system": f"{platform.system()} {platform.release()} {platform.machine()}",
            "cpus": os.cpu_count(),
        },
        "findings": [asdict(each) for each in findings],
        "status": _figures(survey.status, "leader_id") | _figures(survey.status.settings),
        "workers_with_app_errors": sorted(survey.status.app_errors),
        "masters": [_figures(each, "id", "version", "role") for each in survey.status.masters],
        "workers": workers,
        "apps": [_app_figures(each) for each in survey.apps],
        "queues": [_figures(each, "pool") for each in survey.queues],
        "changed_options": _changed_options(survey.config),
        "libraries": sorted({f"{each.name} {each.version}" for each in metadata.distributions()}),
    }


def write_report(path: Path, report: dict[str, Any]) -> None:
    """Write a report as JSON. Raises CoordinatorError."""
    try:
        path.write_text(json.dumps(report, indent=2) + "\n", encoding="utf-8")
    except OSError as error:
        raise CoordinatorError(f"cannot write {path}: {error.strerror}; check --report") from None


def _app_figures(app: records.AppReleases) -> dict[str, Any]:
    """Return an app's releases, newest first, and what each instance runs."""
    return {
        "app": app.app,
        "releases": [_figures(each) for each in app.releases],
        "instances": [_figures(each, "id", "state") | _figures(each.report, "version") for each in app.instances],
    }


def _figures(record: Any, *text_fields: str) -> dict[str, Any]:
    """Return a dataclass's numbers and flags, and the named fields."""
    values = {field.name: getattr(record, field.name) for field in fields(record)}
    return {name: value for name, value in values.items() if isinstance(value, int | float) or name in text_fields}


def _changed_options(settings: Any) -> dict[str, Any]:
    """Return the options that differ from their defaults. Only numbers, flags and choices show their values."""
    changed: dict[str, Any] = {}
    for option in list_options(settings.__class__):
        value = getattr(settings, option.name)
        if value == option.default:
            continue
        if option.table_class and option.is_array:
            changed[option.key] = [_changed_options(table) for table in value]
        elif option.table_class:
            changed[option.key] = _changed_options(value)
        elif option.is_secret or option.name in SECRET_NUMBERS:
            changed[option.key] = WITHHELD
        elif option.choices or isinstance(value, int | float):
            changed[option.key] = str(option.dump(value))  # JSON has no infinity.
        else:
            changed[option.key] = WITHHELD
    return changed
