"""Validate and compare job definitions received through the API."""

from coordinator.common.config.diagnostics import Report
from coordinator.common.config.reader import read_settings
from coordinator.common.config.schema import Option, list_options, to_table
from coordinator.common.config.sections.cron import check_job
from coordinator.common.config.toml import format_key, format_value
from coordinator.common.model.cron import CronJobSpec


def check_job_spec(spec: CronJobSpec) -> list[str]:
    """Check a job against the same rules as a job in a file, and return one message per error."""
    report = Report()
    read_settings(CronJobSpec, to_table(spec), report)
    check_job(spec, report, ())
    return report.problems()


def changed_options(before: CronJobSpec, after: CronJobSpec) -> list[tuple[str, str, str]]:
    """Return (key, old, new) for each difference. Values are TOML, or empty if unset."""
    changes = []
    for option in list_options(CronJobSpec):
        if getattr(before, option.name) != getattr(after, option.name):
            old, new = _flatten(option, before), _flatten(option, after)
            keys = sorted(key for key in old | new if old.get(key) != new.get(key))
            changes += [(key, old.get(key, ""), new.get(key, "")) for key in keys]
    return changes


def _flatten(option: Option, spec: CronJobSpec) -> dict[str, str]:
    value = option.dump(getattr(spec, option.name))
    if isinstance(value, dict):
        return {format_key((option.key, name)): format_value(item) for name, item in value.items()}
    return {} if option.key in ("command", "python", "task") and not value else {option.key: format_value(value)}
