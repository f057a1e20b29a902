"""Write YAML in which every unsafe character is escaped. Commands use `output.yaml_text`."""

from typing import Any

import yaml

from coordinator.common.model.escaping import escape


class _Dumper(yaml.SafeDumper):
    """Puts strings with unsafe characters in double quotes, where YAML has the same escapes as Python."""

    def represent_scalar(self, tag: str, value: Any, style: str | None = None) -> yaml.ScalarNode:
        return super().represent_scalar(tag, value, style if escape(value) == value else '"')


def dump_yaml(value: object, width: int) -> str:
    """Format a value as YAML, losslessly."""
    return yaml.dump(value, Dumper=_Dumper, sort_keys=False, allow_unicode=True, width=width)
