"""Collect configuration errors so that all are reported at once, each with its source location."""

from dataclasses import dataclass, field
from functools import cached_property
from typing import Any

from coordinator.common.config.toml import KeyPath, format_key, format_value, key_lines
from coordinator.common.model.errors import ConfigError


@dataclass
class Report:
    """The values read from one document and the errors found in them."""

    source: str = ""
    """File name; empty for settings built in code."""
    text: str = field(default="", repr=False)
    """TOML text, for line numbers; empty for other formats."""
    variables: dict[KeyPath, str] = field(default_factory=dict)
    """Name of the environment variable that set each overridden key."""
    values: dict[KeyPath, Any] = field(default_factory=dict, repr=False)
    """Values that messages may show. Invariant: contains no secret option."""
    _errors: dict[KeyPath, tuple[int, str]] = field(default_factory=dict)

    @cached_property
    def _lines(self) -> dict[KeyPath, int]:
        return key_lines(self.text)

    def is_valid(self, *paths: KeyPath) -> bool:
        """Return whether the paths and their parent tables are free of errors so far."""
        return not any(path[: depth + 1] in self._errors for path in paths for depth in range(len(path)))

    def reject(self, path: KeyPath, message: str, *related: KeyPath) -> None:
        """Record the error `key = value MESSAGE`.

        Does nothing if `path` or a `related` option already has an error, so one mistake yields one message.
        """
        if not self.is_valid(path, *related):
            return
        candidates = (path, *related, *(path[:depth] for depth in reversed(range(len(path)))))
        origin = next((key for key in candidates if key in self.variables or key in self._lines), ())
        line = self._lines.get(origin, 1)
        location = self.variables.get(origin) or (f"{self.source}:{line}" if self.text else self.source)
        message = f"{self._assignment(path)} {message}".replace("\n", " ")
        self._errors[path] = line, f"{location}: {message}" if location else message

    def describe(self, path: KeyPath) -> str:
        """Return `key = value (origin)`, to name the other option in a conflict."""
        if path in self.variables:
            return f"{self._assignment(path)} (from {self.variables[path]})"
        return self._assignment(path) + (f" (line {self._lines[path]})" if path in self._lines else "")

    def _assignment(self, path: KeyPath) -> str:
        if path not in self.values:
            return format_key(path)
        value = format_value(self.values[path])
        value = value if len(value) <= 60 else f"{value[:56]} ..."
        is_default = self.text and path not in self._lines and path not in self.variables
        return f"{format_key(path)} = {value}" + (" (the default)" if is_default else "")

    def problems(self) -> list[str]:
        """Return one message per error, in line order."""
        return [message for _, message in sorted(self._errors.values(), key=lambda error: error[0])]

    def raise_if_invalid(self) -> None:
        """Raise ConfigError if any error was recorded."""
        if self._errors:
            raise ConfigError(self.problems())
