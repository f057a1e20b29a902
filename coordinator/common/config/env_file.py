"""Read a file of environment variables, such as `worker.env`.

The syntax is that of `.env` files: `NAME=value` on each line, with optional quotes, `export` and `#` comments. `$` has
no special meaning, because passwords contain it. Errors never quote a line, because the values are secrets.
"""

from __future__ import annotations

import io
import os
from collections.abc import Collection, Mapping
from pathlib import Path

from dotenv.parser import parse_stream

from coordinator.common.model.errors import ConfigError


def read_env_file(path: Path) -> dict[str, str]:
    """Return the variables in a file.

    Raises:
        ConfigError: The file is missing or unreadable, or has a line that is not an assignment.
    """
    try:
        text = path.read_text(encoding="utf-8-sig")
    except OSError as error:
        raise ConfigError([f"cannot read the environment file {path}: {error.strerror}"]) from None
    except UnicodeDecodeError:
        raise ConfigError([f"cannot read the environment file {path}: it is not UTF-8 text"]) from None
    variables = {}
    for binding in parse_stream(io.StringIO(text)):
        if binding.key is None and not binding.error:
            continue  # A comment, or the blank lines at the end.
        source = binding.original.string
        if binding.key is None or binding.value is None or "=" in binding.key or "\0" in source:
            # The parser counts from the blank lines before the assignment.
            blank = source.removesuffix(source.lstrip())
            line = binding.original.line + blank.count("\n")
            raise ConfigError([f"{path}, line {line}: expected NAME=value; check its quotes, or begin it with #"])
        variables[binding.key] = binding.value
    return variables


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
