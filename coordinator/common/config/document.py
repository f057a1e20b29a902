"""Read a configuration file into tables, before any option is checked."""

import os
import pathlib
from collections.abc import Mapping

from coordinator.common.config.diagnostics import Report
from coordinator.common.config.environment import apply_overrides
from coordinator.common.config.schema import Table
from coordinator.common.config.text_files import read_text
from coordinator.common.config.toml import parse_toml
from coordinator.common.model.errors import ConfigError

CONFIG_NAME = "cluster.toml"


def read_document(path: pathlib.Path | None, environment: Mapping[str, str]) -> tuple[Table, Report]:
    """Return a file's tables with the overrides, and a report for their errors. Raises ConfigError.

    With None, read only the environment.
    """
    if path is not None:
        return parse_document(read_config_text(path), str(path), environment)
    document = Table()
    report = Report("environment")
    apply_overrides(document, report, environment)
    return document, report


def parse_document(text: str, source: str, environment: Mapping[str, str]) -> tuple[Table, Report]:
    """Like `read_document`, for TOML text. `source` names the file in errors."""
    document = parse_toml(text, source)
    report = Report(source, text + "\n")
    apply_overrides(document, report, environment)
    return document, report


def base_directory(path: pathlib.Path | None) -> pathlib.Path:
    """Return the directory to which a file's paths are relative. Without a file, it is the working directory."""
    return pathlib.Path.cwd() if path is None else path.parent.resolve()


class MissingConfigFile(ConfigError):
    """The configuration file does not exist."""

    def __init__(self, path: pathlib.Path) -> None:
        self.problem = f"{path}: there is no such file"
        super().__init__([f"{self.problem}; name one with --config"])


def read_config_text(path: pathlib.Path) -> str:
    """Return the text of a configuration file. Raises MissingConfigFile or another ConfigError."""
    try:
        return read_text(path)
    except ConfigError as error:
        if isinstance(error.__cause__, FileNotFoundError):
            raise MissingConfigFile(path) from None
        raise


def resolve_path(parent: pathlib.Path, path: str | pathlib.Path) -> pathlib.Path:
    """Resolve a path in a configuration file that is in the directory `parent`. "~" is the home directory."""
    literal = parent / path
    # Version 0.2.0 created a directory named "~". A daemon must not start empty while its data is there.
    if os.path.exists(literal):
        return literal
    return parent / os.path.expanduser(path)
