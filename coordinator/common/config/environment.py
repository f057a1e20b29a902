"""Environment overrides: `CLUSTER__SESSION__HEARTBEAT_S=0.2` sets `heartbeat_s` in `[session]`."""

import os
from collections.abc import Mapping

from coordinator.common.config.diagnostics import Report
from coordinator.common.config.schema import Table
from coordinator.common.config.toml import KeyPath

PREFIX = "CLUSTER__"
LLM_PREFIX = f"{PREFIX}LLM__"
CONFIG_VARIABLE = "CLUSTER_CONFIG"
CONSUL_TOKEN_VARIABLE = "CONSUL_HTTP_TOKEN"
REPLACED_URL_VARIABLE = "STAND_IN_REPLACES_URL"
"""Set while the stand-in model replaces the providers. It holds the address that OPENAI_BASE_URL had before."""
STAND_IN_URL_VARIABLE = "STAND_IN_URL"
"""Set at the same time. It holds the address of the stand-in model."""


def defines_masters() -> bool:
    """Return whether the environment names masters, which makes a configuration file optional."""
    return any(name.upper().startswith(f"{PREFIX}MASTERS__") for name in os.environ)


def override_values() -> set[str]:
    """Return the values of all override variables."""
    return {value for name, value in os.environ.items() if name.upper().startswith((PREFIX, CONSUL_TOKEN_VARIABLE))}


def apply_overrides(document: Table, report: Report, environment: Mapping[str, str]) -> None:
    """Merge the overrides into `document` as strings, and record in `report` which variable set each key."""
    token = environment.get(CONSUL_TOKEN_VARIABLE)
    if token:
        overrides: Table = {"discovery": {"consul": {"token": token}}}
        _merge(document, overrides, report, environment=environment, variable=CONSUL_TOKEN_VARIABLE)
    if any(name.upper().startswith(PREFIX) for name in environment):
        # Imported here because it adds 30 ms to every command, and most run without overrides.
        from pydantic_settings import BaseSettings, EnvSettingsSource

        class Overrides(BaseSettings, env_nested_delimiter="__"):
            cluster: Table

        class StringSource(EnvSettingsSource):
            def decode_complex_value(self, field_name: str, field: object, value: str) -> str:
                # Only the option's type can tell whether "123" is a number.
                return value

        # Calling the source itself would also read an unrelated variable named CLUSTER.
        source = StringSource(Overrides)
        lowercase = {name.lower(): value for name, value in environment.items()}
        overrides = source.explode_env_vars("cluster", Overrides.model_fields["cluster"], lowercase)
        _merge(document, overrides, report, environment=environment)


def _merge(
    table: Table,
    overrides: Table,
    report: Report,
    *,
    environment: Mapping[str, str],
    parent: KeyPath = (),
    variable: str = "",
) -> None:
    for name, value in overrides.items():
        key = next((key for key in table if key.lower() == name), name)
        path = (*parent, key)
        if isinstance(value, dict) and isinstance(table.get(key), dict):
            _merge(table[key], value, report, environment=environment, parent=path, variable=variable)
            continue
        prefix = PREFIX + "__".join(map(str, path)).upper() + "__"
        report.variables[path] = variable or min(n for n in environment if f"{n.upper()}__".startswith(prefix))
        if not isinstance(value, dict):
            table[key] = value
        elif key in table:
            report.reject(path, "is not a table, so its keys cannot be overridden; edit the file instead")
        else:
            _merge(table.setdefault(key, {}), value, report, environment=environment, parent=path, variable=variable)
