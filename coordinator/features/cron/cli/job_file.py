"""Load job definitions from TOML, YAML or JSON.

A file holds a `jobs` list (optionally under `cron`), a bare list, or a single job. Beside `jobs`, it may have `set` and
`prune`. The YAML output of `cron show` and `cron list` is also accepted. Validation is shared with cluster.toml. All
errors are reported before anything is sent, by line for TOML and by key path otherwise.
"""

from __future__ import annotations

from dataclasses import dataclass, fields
from pathlib import Path
from typing import Any

from coordinator.common.config.diagnostics import Report
from coordinator.common.config.reader import read_settings
from coordinator.common.config.sections.cron import CronSettings, JobList
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.console.documents import load_document
from coordinator.common.model.cron import DEFAULT_SET, CronJobSpec
from coordinator.common.model.errors import ConfigError
from coordinator.common.model.options import check_id

FORMAT_HINT = "write a list called `jobs`, each with `id`, `schedule`, and `command`, `python` or `task`"


@dataclass(frozen=True, slots=True)
class JobFile:
    """The contents of a job file."""

    jobs: list[CronJobSpec]
    job_set: str = DEFAULT_SET
    prunes: bool = False
    """Whether the file is its whole set, so that applying it deletes the set's other jobs."""


def load_jobs(path: Path) -> JobFile:
    """Load the jobs in a file. Raises ConfigError with one line per error."""
    data, toml = load_document(path)
    return parse_jobs(data, str(path), toml)


def parse_jobs(data: object, source: str, toml: str | None = None) -> JobFile:
    """Validate a parsed document and return its jobs. Raises ConfigError.

    `source` is the file name for error messages. `toml` is the original TOML text, used to find line numbers.
    """
    path, entries = _find_jobs(data, source)
    if not isinstance(entries, list):
        raise ConfigError([f"{source}: has no jobs; {FORMAT_HINT}"])
    report = Report(source, toml or "")
    # Listings also have each machine's copy of a job, which the cluster creates itself.
    defined = [entry for entry in entries if not _stored_job(entry).get("parent")]
    if entries and not defined:
        parent = _stored_job(entries[0])["parent"]
        raise ConfigError([f"{source}: has only a machine's copy of job {parent}; export and edit that job instead"])
    table = {"jobs": [_normalize_entry(entry) for entry in defined]}
    jobs = read_settings(JobList, table, report, path).jobs
    report.raise_if_invalid()
    top = data if isinstance(data, dict) and "jobs" in data else {}
    prunes = top.get("prune", False)
    if not isinstance(prunes, bool):
        raise ConfigError([f"{source}: prune is {prunes!r}; use true or false"])
    if prunes and "set" not in top:
        raise ConfigError([f"{source}: has prune but no set, so it could delete other files' jobs; add `set`"])
    return JobFile(list(jobs), _find_set(top, defined, source), prunes)


def _find_set(top: dict[str, Any], entries: list[Any], source: str) -> str:
    """Return the set that a file names, or that its exported jobs belong to. Raises ConfigError."""
    exported = sorted({str(job.get("job_set") or DEFAULT_SET) for job in map(_stored_job, entries) if job})
    if "set" not in top and len(exported) > 1:
        raise ConfigError([f"{source}: has jobs of the sets {', '.join(exported)}; keep those of one set"])
    name = top.get("set", exported[0] if exported else DEFAULT_SET)
    if not isinstance(name, str):
        raise ConfigError([f"{source}: set is {name!r}; use a quoted name"])
    if advice := check_id(name):
        raise ConfigError([f"{source}: set {name!r} is not a valid name; {advice}"])
    return name


def _stored_job(entry: Any) -> dict[str, Any]:
    """Return the record of an entry that `cron show` or `cron list` wrote, or {} for a plain definition."""
    job = entry.get("job", entry) if isinstance(entry, dict) else None
    return job if isinstance(job, dict) and "spec" in job else {}


def _find_jobs(data: object, source: str) -> tuple[tuple[str, ...], object]:
    """Return the key path of the job list's parent, and the list. Raises ConfigError for unknown top-level keys."""
    if isinstance(data, list):
        return (), data
    if not isinstance(data, dict):
        return (), None
    if "jobs" in data:
        # The output of `cron list -o yaml` includes `cron_paused`.
        if unknown := sorted({str(key) for key in data} - {"jobs", "set", "prune", "cron_paused"}):
            advice = "only `jobs`, `set` and `prune` are allowed at the top level, so set it in each job"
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
