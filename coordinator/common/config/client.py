"""The part of the configuration that a client needs: the cluster's name, its masters and the certificates.

Defining and checking all other sections would take a third of a command's time, so clients leave them to the daemons.
"""

import os
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Annotated

from coordinator.common.config.document import base_directory, read_document, resolve_path
from coordinator.common.config.reader import Reader
from coordinator.common.config.rules import check_daemons
from coordinator.common.config.schema import list_options
from coordinator.common.config.sections.masters import DEFAULT_CLUSTER_NAME, MasterSettings, SecuritySettings
from coordinator.common.model.options import NAME


@dataclass(frozen=True)
class ClientConfig:
    """The fields of `ClusterConfig` with these names."""

    name: Annotated[str, NAME] = DEFAULT_CLUSTER_NAME
    masters_changed: bool = False
    masters: tuple[MasterSettings, ...] = ()
    security: SecuritySettings = field(default_factory=SecuritySettings)


def load_client_config(path: Path | None) -> ClientConfig:
    """Read a client's options like `loader.load`. If they are invalid, the ConfigError covers the whole file."""
    document, report = read_document(path, os.environ)
    reader = Reader(report, ignores_unknown_in=[(), ("cluster",)])
    options = list_options(ClientConfig)
    cluster_options = [option for option in options if not option.table_class]
    sections = [option for option in options if option.table_class]
    config = ClientConfig(
        **reader.read_options(cluster_options, document.get("cluster", {}), ("cluster",)),
        **reader.read_options(sections, document, ()),
    )
    check_daemons(config, report, worker_ids=[])
    if report.problems():
        check_whole_file(path)
        report.raise_if_invalid()
    directory = resolve_path(base_directory(path), config.security.directory)
    return replace(config, security=replace(config.security, directory=str(directory)))


def check_whole_file(path: Path | None) -> None:
    """Raise ConfigError if any section is invalid. A misspelled name explains why a client's option is missing."""
    from coordinator.common.config.loader import load

    load(path)
