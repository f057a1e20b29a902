"""Read a file of environment variables, such as `worker.env`.

The syntax is that of `.env` files: `NAME=value` on each line, with optional quotes, `export` and `#` comments. `$` has
no special meaning, because passwords contain it. Errors never quote a line, because the values are secrets.
"""

from __future__ import annotations

import io
import os
import re
from collections.abc import Collection, Mapping
from pathlib import Path

from dotenv.parser import Binding, parse_stream

from coordinator.common.config.text_files import read_text
from coordinator.common.model.errors import ConfigError

_QUOTED_WINDOWS_PATH = re.compile(
    r"""
    [^=]*=\s*(?P<quote>["'])
    ([A-Za-z]: | \.\.? | %\w+% | \\\\[\w.$-]+)  # A drive, a relative path, a variable or a server,
    \\(?![\\"'])                                # and a backslash that its author did not escape.
    """,
    re.VERBOSE,
)
_UNUSUAL_CONTROL = re.compile("[\a\b\f\v]")


def read_env_file(path: Path) -> dict[str, str]:
    """Return the variables in a file.

    Raises:
        ConfigError: The file is missing or unreadable, or has a line that is not a usable assignment.
    """
    variables = {}
    for binding in parse_stream(io.StringIO(read_text(path))):
        if binding.key is None and not binding.error:
            continue  # A comment, or the blank lines at the end.
        if binding.key is None or binding.value is None or "=" in binding.key:
            raise _refusal(path, binding, "expected NAME=value; check its quotes, or begin it with #")
        if not binding.key.isprintable():
            raise _refusal(path, binding, "the name has an invisible character, such as a byte order mark; retype it")
        if _has_unintended_escape(binding.original.string, binding.value):
            problem = "in quotes a backslash begins an escape; write a Windows path without quotes"
            raise _refusal(path, binding, f"{problem}, or write each backslash twice")
        variables[binding.key] = binding.value
    return variables


def _has_unintended_escape(source: str, value: str) -> bool:
    """Return whether the parser has changed a Windows path. In other values, escaped line breaks are usual."""
    windows_path = _QUOTED_WINDOWS_PATH.match(source)
    if windows_path:
        quote = windows_path["quote"]
        return f"{quote}{value}{quote}" not in source
    return any(control not in source for control in _UNUSUAL_CONTROL.findall(value))


def _refusal(path: Path, binding: Binding, problem: str) -> ConfigError:
    # The parser counts from the blank lines before the assignment.
    source = binding.original.string
    blank = source.removesuffix(source.lstrip())
    line = binding.original.line + blank.count("\n")
    return ConfigError([f"{path}, line {line}: {problem}"])


def with_variables(text: str, variables: Mapping[str, str]) -> str:
    """Return a file's text with these variables set. The other lines stay as they are."""
    bindings = parse_stream(io.StringIO(text))
    kept = "".join(binding.original.string for binding in bindings if binding.key not in variables)
    lines = [kept.removesuffix("\n")] if kept else []
    for name, value in variables.items():
        escaped = value.replace("\\", "\\\\").replace('"', '\\"').replace("\r", "\\r").replace("\n", "\\n")
        lines.append(f'{name}="{escaped}"')
    return "".join(f"{line}\n" for line in lines)


class EnvironmentFile:
    """A file whose variables override a process's own, and that can be read again after an edit."""

    def __init__(self, path: Path, inherited: Mapping[str, str], fixed_names: Collection[str] = ()) -> None:
        """Read the file for a process that was started with the variables `inherited`. Raises ConfigError.

        The file does not override those in `fixed_names`.
        """
        self.path = path.absolute()
        variables = read_env_file(self.path)
        # A service manager may have loaded the same file. Those variables must also go when their lines are removed.
        self.inherited = {name: value for name, value in inherited.items() if variables.get(name) != value}
        self._fixed = {name: inherited[name] for name in fixed_names if name in inherited}

    def read_environment(self) -> dict[str, str]:
        """Return the whole environment, with the file as it is now. It lacks a variable whose line was removed.

        Raises:
            ConfigError: As `read_env_file`.
        """
        return self.inherited | read_env_file(self.path) | self._fixed


def load_env_file(path: Path, fixed_names: Collection[str] = ()) -> EnvironmentFile:
    """Add a file's variables to this process's environment, and return the file. Raises ConfigError."""
    file = EnvironmentFile(path, os.environ, fixed_names)
    os.environ.update(file.read_environment())
    return file
