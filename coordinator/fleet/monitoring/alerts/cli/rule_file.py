"""Convert between alert rules and their TOML, YAML or JSON files."""

from __future__ import annotations

from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Annotated, Any

from coordinator.api.conversion import to_proto
from coordinator.api.records import AlertRule
from coordinator.common.config.diagnostics import Report
from coordinator.common.config.reader import read_settings
from coordinator.common.config.toml import KeyPath
from coordinator.common.console.documents import load_document
from coordinator.common.console.times import parse_duration_s
from coordinator.common.model.errors import ConfigError
from coordinator.common.model.options import Validator
from coordinator.fleet.monitoring.alerts.rules import DURATION_S_MAX, find_problems


def _check_duration(text: str) -> str | None:
    return 'is not a duration; use a form such as "90s" or "5m"' if parse_duration_s(text) is None else None


@dataclass(frozen=True)
class _FileRule:
    """A rule in a file. See `AlertRule`."""

    name: str
    condition: str
    duration: Annotated[str, Validator(_check_duration)] = "0s"
    severity: str = "warning"
    channels: tuple[str, ...] = field(default=(), repr=False)  # Errors must not repeat a misplaced URL.
    scope: str = ""
    summary: str = ""
    inhibited_by: tuple[str, ...] = ()
    disabled: bool = False

    def to_rule(self) -> AlertRule:
        fields = asdict(self)
        # The cap keeps an excessive duration within the field's range until it is reported.
        duration_s = min(parse_duration_s(fields.pop("duration")) or 0, DURATION_S_MAX + 1)
        return AlertRule(duration_s=duration_s, **fields)

    def check(self, report: Report, path: KeyPath) -> None:
        for key, problem in find_problems(to_proto(self.to_rule())):
            report.reject((*path, key), problem)


@dataclass(frozen=True)
class _File:
    alerts: tuple[_FileRule, ...] = ()


def load_rules(path: Path) -> list[AlertRule]:
    """Load the rules in a file. Raises ConfigError with one line per error."""
    data, toml = load_document(path)
    if not isinstance(data, dict) or not isinstance(data.get("alerts"), list):
        raise ConfigError([f"{path}: has no rules; write a list called `alerts`, each with `name` and `condition`"])
    report = Report(str(path), toml)
    entries = read_settings(_File, data, report).alerts
    report.raise_if_invalid()
    return [entry.to_rule() for entry in entries]


def to_entry(rule: AlertRule) -> dict[str, Any]:
    """Convert a rule to the form that `load_rules` reads."""
    minutes, seconds = divmod(rule.duration_s, 60)
    return {
        "name": rule.name,
        "condition": rule.condition,
        "duration": f"{minutes}m" if minutes and not seconds else f"{rule.duration_s}s",
        "severity": rule.severity,
        "channels": list(rule.channels),
        "scope": rule.scope,
        "summary": rule.summary,
        "inhibited_by": list(rule.inhibited_by),
        "disabled": rule.disabled,
    }
