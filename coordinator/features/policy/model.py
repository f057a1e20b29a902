"""The tables of cluster.toml that can be applied, and how they combine with a file. Pure.

1. A machine's file governs a table until that table is first applied. From then on the applied one replaces it whole.
2. Applying leaves the other tables alone, because the machines' files may each have different ones.
3. A policy holds no secret, address or path.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from coordinator.api.v1.policy_pb2 import AppliedPolicy
from coordinator.common.config.diagnostics import Report
from coordinator.common.config.environment import apply_overrides
from coordinator.common.config.loader import read_sections
from coordinator.common.config.schema import Table, format_table, to_table
from coordinator.common.config.sections.scaling import PoolScalingSettings, ScalingSettings, ShardScalingSettings
from coordinator.common.config.settings import ClusterConfig
from coordinator.common.config.toml import parse_toml

APPLIED_SOURCE = "the applied configuration"


class BackupSchedule(NamedTuple):
    """The options of [backup] that can be applied."""

    interval_s: float
    keep: int


@dataclass(frozen=True)
class Policy:
    """Some tables. It says nothing about those that it lacks."""

    pools: Mapping[str, PoolScalingSettings | None] = field(default_factory=dict)
    """None for a pool whose table was removed, so that an old file cannot bring it back."""
    schedule: BackupSchedule | None = None
    shards: ShardScalingSettings | None = None

    @classmethod
    def of_config(cls, config: ClusterConfig) -> Policy:
        """Return all tables of a configuration."""
        pools = {each.name: each for each in config.scaling.pools}
        schedule = BackupSchedule(config.backup.interval_s, config.backup.keep)
        has_shards = config.scaling.shards != ShardScalingSettings()
        return cls(pools, schedule, config.scaling.shards if has_shards else None)

    @property
    def scaling(self) -> ScalingSettings:
        """The tables under [scaling]."""
        in_order = (self.pools[name] for name in sorted(self.pools))
        return ScalingSettings(tuple(each for each in in_order if each), self.shards or ShardScalingSettings())

    def updated(self, other: Policy) -> Policy:
        """Return a copy in which the tables of `other` replace or join these."""
        return Policy({**self.pools, **other.pools}, other.schedule or self.schedule, other.shards or self.shards)

    def without(self, other: Policy) -> Policy:
        """Return the tables about which `other` says nothing."""
        pools = {name: settings for name, settings in self.pools.items() if name not in other.pools}
        return Policy(pools, None if other.schedule else self.schedule, None if other.shards else self.shards)

    def override(self, config: ClusterConfig) -> ClusterConfig:
        """Return a configuration with these tables in place of its own."""
        backup = config.backup
        if self.schedule:
            backup = replace(backup, interval_s=self.schedule.interval_s, keep=self.schedule.keep)
        return replace(config, backup=backup, scaling=Policy.of_config(config).updated(self).scaling)

    def to_document(self) -> Table:
        """Return the tables as they are nested in a file."""
        document: Table = {}
        if self.schedule:
            document["backup"] = self.schedule._asdict()
        scaling = to_table(self.scaling)
        if self.shards:  # A table that turns it off has only defaults, and must still override the files.
            scaling["shards"] = to_table(self.shards, complete=True)
        if scaling:
            document["scaling"] = scaling
        return document

    def to_toml(self) -> str:
        """Return the tables as the text of a file."""
        return "\n".join(format_table(self.to_document())).strip()

    def to_proto(self, revision: int) -> AppliedPolicy:
        """Return the form that Raft stores."""
        removed = sorted(name for name, settings in self.pools.items() if settings is None)
        return AppliedPolicy(revision=revision, toml=self.to_toml(), removed_pools=removed)


def parse_policy(text: str, source: str, *, environment: Mapping[str, str] | None = None) -> Policy:
    """Return the tables in a cluster.toml, or in a part of one. Raises ConfigError."""
    document = parse_toml(text, source)
    report = Report(source, text + "\n")
    if environment:
        apply_overrides(document, report, environment)
    policy = _read(document, report)
    report.raise_if_invalid()
    return policy


def read_applied(applied: AppliedPolicy, report: Report) -> Policy:
    """Decode a stored policy. What this release does not understand is left out, and recorded in `report`."""
    removed = Policy(dict.fromkeys(applied.removed_pools))
    return removed.updated(_read(parse_toml(applied.toml, APPLIED_SOURCE), report))


def _read(document: Table, report: Report) -> Policy:
    config = read_sections(document, report)
    pools = {}
    for pool in config.scaling.pools:
        # An invalid condition has no default to fall back on.
        pools[pool.name] = replace(pool, rules=tuple(rule for rule in pool.rules if rule.when))
    # A [backup] that only names this machine's destination must not reset `keep`, which would delete backups.
    backup = document.get("backup")
    has_schedule = isinstance(backup, dict) and any(key in backup for key in BackupSchedule._fields)
    scaling = document.get("scaling")
    has_shards = isinstance(scaling, dict) and "shards" in scaling
    return Policy(
        pools=pools,
        schedule=Policy.of_config(config).schedule if has_schedule else None,
        shards=config.scaling.shards if has_shards else None,
    )
