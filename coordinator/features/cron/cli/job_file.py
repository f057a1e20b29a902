"""Load job definitions from TOML, YAML or JSON.

A file holds a `jobs` list (optionally under `cron`), a bare list, or a single job. The YAML output of `cron show` and
`cron list` is also accepted. Validation is shared with cluster.toml. All errors are reported before anything is sent,
by line for TOML and by key path otherwise.
"""

from __future__ import annotations

from dataclasses import fields
from pathlib import Path
from typing import Any

from coordinator.common.config.diagnostics import Report
from coordinator.common.config.reader import read_settings
from coordinator.common.config.sections.cron import CronSettings, JobList
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.console.documents import load_document
from coordinator.common.model.cron import CronJobSpec
from coordinator.common.model.errors import ConfigError

FORMAT_HINT = "write a list called `jobs`, each with `id`, `schedule`, and `command`, `python` or `task`"


def load_jobs(path: Path) -> list[CronJobSpec]:
    """Load the jobs in a file. Raises ConfigError with one line per error."""
    data, toml = load_document(path)
    return parse_jobs(data, str(path), toml)


def parse_jobs(data: object, source: str, toml: str | None = None) -> list[CronJobSpec]:
    """Validate a parsed document and return its jobs. Raises ConfigError.

    `source` is the file name for error messages. `toml` is the original TOML text, used to find line numbers.
    """
    path, entries = _find_jobs(data, source)
    if not isinstance(entries, list):
        raise ConfigError([f"{source}: has no jobs; {FORMAT_HINT}"])
    report = Report(source, toml or "")
    table = {"jobs": [_normalize_entry(entry) for entry in entries]}
    jobs = read_settings(JobList, table, report, path).jobs
    report.raise_if_invalid()
    return list(jobs)


def _find_jobs(data: object, source: str) -> tuple[tuple[str, ...], object]:
    """Return the key path of the job list's parent, and the list. Raises ConfigError for unknown top-level keys."""
    if isinstance(data, list):
        return (), data
    if not isinstance(data, dict):
        return (), None
    if "jobs" in data:
        # The output of `cron list -o yaml` includes `cron_paused`.
        if unknown := sorted({str(key) for key in data} - {"jobs", "cron_paused"}):
            advice = "only `jobs` is allowed at the top level, so set it in each job"
            raise ConfigError([f"{source}: unknown key {unknown[0]}; {advice}"])
        return (), data["jobs"]
    if isinstance(data.get("cron"), dict):
        # A misspelled table would hide its jobs, and --prune would then delete them.
        sections = {"cluster", *(field.name for field in fields(ClusterConfig))}
        options = {field.name for field in fields(CronSettings)}
        unknown = [str(key) for key in data if key not in sections]
        unknown += [f"cron.{key}" for key in data["cron"] if key not in options]
        if unknown:
            raise ConfigError([f"{source}: unknown key {unknown[0]}; put jobs under cron.jobs"])
        return ("cron",), data["cron"].get("jobs")
    return (), [data] if data.keys() & {"id", "job", "spec"} else None


def _normalize_entry(entry: Any) -> Any:
    """Unwrap `cron show` output and convert API field names to file keys."""
    for key in ("job", "spec"):
        if isinstance(entry, dict) and isinstance(entry.get(key), dict):
            entry = entry[key]
    if isinstance(entry, dict) and isinstance(entry.get("priority_class"), int) and "priority" not in entry:
        entry = {key: value for key, value in entry.items() if key != "priority_class"} | {
            "priority": f"p{entry['priority_class']}"
        }
    return entry
