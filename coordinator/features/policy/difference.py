"""Compare two policies, table by table and option by option. Pure."""

from __future__ import annotations

from typing import Literal, NamedTuple

from coordinator.common.config.schema import Table, to_table
from coordinator.common.config.sections.scaling import PoolScalingSettings
from coordinator.common.config.toml import KeyPath, format_key, format_value
from coordinator.features.policy.model import Policy


class OptionChange(NamedTuple):
    """One option's values, as TOML. An empty one means that the option is absent."""

    key: str
    before: str
    after: str


class TableChange(NamedTuple):
    """How one table differs."""

    table: str
    action: Literal["added", "changed", "removed"]
    options: list[OptionChange]


def compare(before: Policy, after: Policy) -> list[TableChange]:
    """Return the tables that differ."""
    old_tables = tables_of(before)
    new_tables = tables_of(after)
    changes = []
    for name in sorted({*old_tables, *new_tables}):
        if name not in new_tables:
            changes.append(TableChange(name, "removed", []))
        elif name not in old_tables:
            chosen = _compare_options(_pool_options(PoolScalingSettings()), new_tables[name])
            changes.append(TableChange(name, "added", [each._replace(before="") for each in chosen if each.after]))
        elif old_tables[name] != new_tables[name]:
            changes.append(TableChange(name, "changed", _compare_options(old_tables[name], new_tables[name])))
    return changes


def tables_of(policy: Policy) -> dict[str, dict[str, str]]:
    """Return the options of each table, including the defaults, by the table's header."""
    tables = {"[backup]": _flatten(policy.schedule._asdict())} if policy.schedule else {}
    for pool in policy.scaling.pools:
        tables[f"[{format_key(('scaling', 'pools', pool.name))}]"] = _pool_options(pool)
    if policy.shards:
        tables["[scaling.shards]"] = _flatten(to_table(policy.shards, complete=True))
    return tables


def _pool_options(pool: PoolScalingSettings) -> dict[str, str]:
    return _flatten(to_table(pool, complete=True))


def _flatten(table: Table, path: KeyPath = ()) -> dict[str, str]:
    options: dict[str, str] = {}
    for key, value in table.items():
        if isinstance(value, dict):
            options |= _flatten(value, (*path, key))
        else:
            options[format_key((*path, key))] = format_value(value).removesuffix(".0")
    return options


def _compare_options(before: dict[str, str], after: dict[str, str]) -> list[OptionChange]:
    options = (OptionChange(key, before.get(key, ""), after.get(key, "")) for key in before | after)
    return [each for each in options if each.before != each.after]
